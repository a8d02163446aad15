"""What blank members accept, and what `bootstrap` makes of their answers. On loopback."""

from __future__ import annotations

import errno
import re
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from io import BytesIO
from pathlib import Path
from random import Random

import pytest
import trio

from bench.harness.cluster import free_addresses
from paxoskv import Unavailable, open_kv, open_local_cluster
from paxoskv._base.identity import Address, Identity, Member, new_cluster, new_id, parse_addresses
from paxoskv._base.tasks import map_concurrently, unwrapped
from paxoskv.client.links.remote import Remote
from paxoskv.errors import ProtocolError
from paxoskv.limits import MIB
from paxoskv.member.acceptor.host import Host
from paxoskv.member.founding.blank import BlankServer
from paxoskv.member.founding.bootstrap import Backup, Bootstrap, BootstrapError, ServingCluster
from paxoskv.member.founding.volume import Volume, hold_volume
from paxoskv.member.server.listening import closed_at_the_end, listen
from paxoskv.member.server.server import Server
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.keys import Memory
from paxoskv.wire.founding import Founding, Inquire, Launch, Offer, Standing, Upload, decode_request
from paxoskv.wire.frames import FrameBuffer
from tests.support.network import network
from tests.support.waiting import eventually
from tests.tools.cli.shell import command

from .backups import backup_of

PATIENCE = 60.0
BASE = 2**50


class Blanks:
    """Three addresses, at which blank members are started."""

    def __init__(self, base: Path, nursery: trio.Nursery) -> None:
        self.addresses = sorted(Address(*each) for each in free_addresses(3))
        self.volumes: dict[Address, Volume] = {}
        self._blank: dict[Address, trio.CancelScope] = {}
        self._usurpers: dict[Address, Identity] = {}
        self._base = base
        self._nursery = nursery

    async def start(self, *numbers: int, listed: Sequence[Address] = ()) -> None:
        for number in numbers:
            await self._nursery.start(self._run, self.addresses[number], listed or self.addresses)

    async def _run(self, address: Address, listed: Sequence[Address], task_status) -> None:
        path, listeners = self._base / str(address.port), await listen(address)
        with hold_volume(path) as volume, closed_at_the_end(listeners):
            self.volumes[address] = volume
            with trio.CancelScope() as self._blank[address]:
                task_status.started()
                await BlankServer(volume, address, listed, Random(1)).run(listeners)
            if address in self._usurpers:
                await Server(Host(self._usurpers[address], Memory())).serve(listeners)
            with hold_directory(path, sync=False) as directory:
                await Server(Host(directory.identity, Memory())).serve(listeners)

    def usurp(self, *identities: Identity) -> None:
        """Let acceptors take the addresses of blank members."""
        for identity in identities:
            self._usurpers[identity.address] = identity
            self._blank[identity.address].cancel()

    async def bootstrap(
        self,
        backup: Backup | None = None,
        timeout: float = PATIENCE,
        meanwhile: Callable[[], None] = lambda: None,
    ) -> ServingCluster:
        """Run `bootstrap`. ``meanwhile`` is called between its steps 1 and 2."""

        def token_base() -> int:
            meanwhile()
            return BASE

        return await Bootstrap(self.addresses, token_base, backup, timeout, Random(1)).run()

    async def ask(self, number: int, request: object) -> Standing:
        with Remote(self.addresses[number], None) as remote:
            return await remote.ask(request)

    async def record(self, backup: Backup | None = None) -> Founding:
        """Do step 1 of a run."""
        ids = [(await self.ask(number, Inquire())).acceptor for number in range(3)]
        checksum, size = (backup.checksum, backup.size) if backup else (b"", 0)
        return Founding(new_id(), (*map(Member, ids, self.addresses),), BASE + 1, checksum, size)

    async def prepare(self, number: int, record: Founding) -> None:
        while not (await self.ask(number, Offer(record))).is_prepared:  # noqa: ASYNC110
            await trio.sleep(0.02)


@asynccontextmanager
async def blanks_in(base: Path, *started: int) -> AsyncIterator[Blanks]:
    with unwrapped():
        async with trio.open_nursery() as nursery:
            blanks = Blanks(base, nursery)
            await blanks.start(*started)
            yield blanks
            nursery.cancel_scope.cancel()


def backup(value: str) -> Backup:
    return Backup.check(BytesIO(backup_of(value)), value)


async def test_two_runs_at_once_make_one_cluster(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        first, second = await map_concurrently(blanks.bootstrap, [None, None])
        assert first[:3] == second[:3]
        assert await blanks.bootstrap() == first._replace(is_new=False)
        with pytest.raises(BootstrapError, match=r"nothing was restored.*restore is complete"):
            await blanks.bootstrap(backup("a"))


async def test_silence_is_not_blank(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1) as blanks:
        with pytest.raises(Unavailable, match=f"nothing was changed.*{blanks.addresses[2]}"):
            await blanks.bootstrap(timeout=0.3)
        assert (await blanks.ask(0, Inquire())).record is None


async def test_all_must_have_the_same_list(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1) as blanks:
        await blanks.start(2, listed=blanks.addresses[1:])
        with pytest.raises(BootstrapError, match="give each of them the same list"):
            await blanks.bootstrap()
        assert (await blanks.ask(0, Inquire())).record is None
        assert (await blanks.ask(2, Offer(await blanks.record()))).record is None


async def test_r10_a_member_stores_one_record_and_only_with_its_id(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record = await blanks.record()
        stranger = Member(new_id(), blanks.addresses[0])
        for members in (stranger, *record.members[1:]), record.members[:2]:
            assert (await blanks.ask(0, Offer(record._replace(members=members)))).record is None
        await blanks.prepare(0, record)
        other = record._replace(cluster=new_id())
        await blanks.ask(0, Launch(other.cluster))
        assert (await blanks.ask(0, Offer(other))).record == record

        await blanks.ask(1, Offer(other))
        a, b, _ = blanks.addresses
        with pytest.raises(BootstrapError, match=f"stop the members at {a},{b}, empty their"):
            await blanks.bootstrap()


async def test_r10_a_copy_of_a_blank_volume_is_refused(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1) as blanks:
        await blanks.ask(0, Inquire())
        a, _, c = blanks.addresses
        shutil.copytree(tmp_path / str(a.port), tmp_path / str(c.port))
        await blanks.start(2)
        with pytest.raises(BootstrapError, match="one volume is a copy of another"):
            await blanks.bootstrap()


async def test_r10_a_newcomer_never_uses_the_id_that_it_has_told_bootstrap(tmp_path: Path) -> None:
    """Its volume may be a copy, whose original has voted under that id."""
    told = new_id()
    with hold_volume(tmp_path) as volume:
        volume.promise(told, None)
        async with open_local_cluster() as cluster:
            listed = parse_addresses(cluster.addresses)
            await BlankServer(volume, Address("new", 1), listed, Random(1)).run([])
    with hold_directory(tmp_path, sync=False) as directory:
        assert directory.identity.acceptor != told


async def test_r10_a_member_ignores_what_is_meant_for_others(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record = await blanks.record(backup("a"))
        a, b, c = record.members
        swapped = Member(a.id, b.address), Member(b.id, a.address), c
        assert (await blanks.ask(0, Offer(record._replace(members=swapped)))).record is None
        await blanks.ask(0, Offer(record))
        assert (await blanks.ask(0, Upload(new_id(), 0, b"x"))).received == 0
        assert (await blanks.ask(0, Upload(record.cluster, 1, b"x"))).received == 0
        assert (await blanks.ask(0, Upload(record.cluster, 0, b"x"))).received == 1


async def test_r10_a_record_that_arrives_during_a_join_prevents_it(
    tmp_path: Path, autojump_clock
) -> None:
    me = Member(new_id(), Address("new", 1))
    with hold_volume(tmp_path) as volume:
        async with network(1) as (member,), trio.open_nursery() as nursery:
            member.delay = 0.1
            blank = BlankServer(volume, me.address, [member.identity.address], Random(1))
            nursery.start_soon(blank.run, [])
            await eventually(lambda: member.frames, 0.01)
            volume.promise(me.id, Founding(new_id(), (me,), BASE, b"", 0))
            nursery.cancel_scope.deadline = trio.current_time() + 5
    assert not (tmp_path / "acceptor.toml").exists()


async def test_r10_another_cluster_does_not_finish_a_founding(tmp_path: Path, caplog) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        await blanks.prepare(0, await blanks.record())
        blanks.usurp(*new_cluster(blanks.addresses[1:]))
        await eventually(lambda: "another cluster answers" in caplog.text, 0.05)
        assert not (await blanks.bootstrap()).is_new
        assert isinstance(await blanks.ask(0, Inquire()), Standing)


@pytest.mark.parametrize("restores", [False, True])
async def test_a_run_does_not_take_another_cluster_for_its_own(tmp_path: Path, restores) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        overtake = partial(blanks.usurp, *new_cluster(blanks.addresses))
        if restores:
            with pytest.raises(BootstrapError, match="nothing was restored"):
                await blanks.bootstrap(backup("a"), meanwhile=overtake)
        else:
            assert not (await blanks.bootstrap(meanwhile=overtake)).is_new


async def test_a_launched_restore_is_not_taken_for_that_of_another_file(tmp_path: Path) -> None:
    right = backup("right")
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record = await blanks.record(right)
        await blanks.ask(0, Offer(record))
        blanks.usurp(*(record.identity(each.id) for each in record.members[1:]))
        assert (await blanks.bootstrap(right)).is_new
        with pytest.raises(BootstrapError, match="nothing was restored"):
            await blanks.bootstrap(backup("wrong"))


async def test_r10_a_volume_changes_during_a_run(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        swap = partial(blanks.volumes[blanks.addresses[1]].promise, new_id(), None)
        with trio.fail_after(PATIENCE), pytest.raises(BootstrapError, match="changed during"):
            await blanks.bootstrap(meanwhile=swap)
        with pytest.raises(BootstrapError, match=f"members at {blanks.addresses[0]}, empty"):
            await blanks.bootstrap()


async def test_a_run_adopts_the_record_that_reaches_the_first_member_first(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record, first = await blanks.record(), blanks.volumes[blanks.addresses[0]]
        outcome = await blanks.bootstrap(meanwhile=partial(first.promise, first.acceptor, record))
        assert outcome.cluster == record.cluster


async def test_each_member_is_listed_under_its_own_address(tmp_path: Path) -> None:
    async with blanks_in(tmp_path) as blanks:
        alias = blanks.addresses[0]._replace(host="localhost")
        await blanks.start(0, listed=[alias])
        with pytest.raises(BootstrapError, match="list each member under its own --address"):
            await Bootstrap([alias], lambda: BASE, None, PATIENCE, Random(1)).run()


async def test_only_the_same_file_finishes_a_restore(tmp_path: Path) -> None:
    right = backup("right")
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record = await blanks.record(right)
        await blanks.ask(0, Offer(record))
        assert isinstance(await blanks.ask(0, Launch(record.cluster)), Standing)
        for wrong in None, backup("wrong"):
            with pytest.raises(BootstrapError, match=f"{right.checksum.hex()}, and only that file"):
                await blanks.bootstrap(wrong)
        outcome = await blanks.bootstrap(right)
        assert (outcome.cluster, outcome.token_base) == (record.cluster, record.token_base)


async def test_members_that_miss_the_launch_learn_it_from_the_others(tmp_path: Path) -> None:
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        record = await blanks.record()
        for number in range(3):
            await blanks.prepare(number, record)
        with pytest.raises(OSError, match="closed the connection"):
            await blanks.ask(0, Launch(record.cluster))
        async with open_kv(map(str, blanks.addresses), timeout=PATIENCE) as kv:
            assert await kv.token_base() == record.token_base


async def test_a_blank_member_sends_a_client_no_whole_frame(tmp_path: Path) -> None:
    """Clients give up on a server that sends anything but a greeting."""
    async with blanks_in(tmp_path, 0) as blanks:
        async with await trio.open_tcp_stream(*blanks.addresses[0]) as stream:
            data = b"".join([each async for each in stream])
        assert data
        assert not [*FrameBuffer(1024).feed(data)]
        with pytest.raises(OSError, match="its volume is empty"):
            await Remote(blanks.addresses[0], None).greeting()
        assert not [*(tmp_path / str(blanks.addresses[0].port)).iterdir()]


@pytest.mark.parametrize("payload", [b"", b"\x80", b"\x81\x04", b"\x81\x20", b"\x82\x03\x01"])
def test_a_malformed_request_is_refused(payload: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_request(payload)


def test_start_refuses_a_directory_that_is_not_for_it(tmp_path: Path) -> None:
    assert command("init", str(tmp_path / "c"), "127.0.0.1:1", "127.0.0.1:2").code == 0
    (tmp_path / "c/2/refused").write_text("it is old")
    before = sorted(tmp_path.rglob("*"))
    for name, words in [
        ("c/1", "was made for the member at 127.0.0.1:1, not at 127.0.0.1:2"),
        ("c/2", "is refused"),
        ("c", f"start {tmp_path / 'c/1'}"),
        ("c/1/acceptor.toml", "Not a directory"),
    ]:
        done = command(
            "start", str(tmp_path / name), cluster=["a:1"], PAXOSKV_ADDRESS="127.0.0.1:2"
        )
        assert (done.code, words in done.error) == (6, True)
    assert sorted(tmp_path.rglob("*")) == before
    assert command("start", str(tmp_path / "new"), "--address=0.0.0.0:1", cluster=["a:1"]).code == 2


def test_the_advice_for_a_lost_or_refused_volume(tmp_path: Path, paxoskv_cluster) -> None:
    assert "replace that member: `paxoskv start`" in command("serve", str(tmp_path)).error
    arguments = "join", str(tmp_path), "127.0.0.1:1"
    assert command(*arguments, cluster=paxoskv_cluster.addresses).code == 0
    assert "you may empty this" in command(*arguments, cluster=paxoskv_cluster.addresses).error


@pytest.fixture
def free(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """The free bytes of the volumes with these names. All others have plenty."""
    sizes: dict[str, int] = {}
    monkeypatch.setattr(
        "paxoskv.member.founding.volume.free_bytes",
        lambda path: sizes.get(path.resolve().name, 2**40),
    )
    return sizes


async def test_a_backup_that_cannot_fit_is_refused_before_it_is_sent(tmp_path: Path, free) -> None:
    large = backup("x" * 900_000)
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        free[str(blanks.addresses[2].port)] = large.size - 1
        with pytest.raises(
            BootstrapError, match=f"{blanks.addresses[2]} .* at least 1 MiB for the"
        ):
            await blanks.bootstrap(large)
        assert [each.received for each in blanks.volumes.values()] == [0, 0, 0]
        assert (await blanks.ask(2, Inquire())).record is None, "it could take another backup"
        free.clear()
        assert (await blanks.bootstrap(large)).is_new


async def test_no_member_is_launched_while_one_has_no_room_for_its_journal(
    tmp_path: Path, free
) -> None:
    small = backup("a")
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        free[str(blanks.addresses[1].port)] = small.size
        with pytest.raises(BootstrapError, match="at least 64 MiB for its journal"):
            await blanks.bootstrap(small)
        assert (await blanks.ask(1, Inquire())).is_prepared, "its work is kept"
        assert isinstance(await blanks.ask(0, Inquire()), Standing)
        free.clear()
        assert (await blanks.bootstrap(small)).is_new


async def test_a_disk_that_fills_up_later_is_reported_with_sizes(
    tmp_path: Path, free, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    small = backup("a")
    async with blanks_in(tmp_path, 0, 1, 2) as blanks:
        free.update({str(each.port): 99 * MIB for each in blanks.addresses})
        with monkeypatch.context() as patch:
            patch.setattr("paxoskv.member.founding.volume.load_backup", fill)
            record = await blanks.record(small)
            await blanks.ask(0, Offer(record))
            await blanks.ask(0, Upload(record.cluster, 0, small.file.getvalue()))
            while not (problem := (await blanks.ask(0, Inquire())).problem):  # noqa: ASYNC110
                await trio.sleep(0.02)
        assert re.search("100 MiB of room .* a backup of 1 MiB.*No space left", problem)
        assert (await blanks.bootstrap(small)).is_new, "the backup is sent again"
