"""Today's code opens all that releases have stored; ``make.py`` says what an archive has."""

from __future__ import annotations

import base64
import json
import re
import ssl
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest
import trio

from bench.harness.cluster import free_addresses, run_command, start_acceptor
from paxoskv import KV, Denied, LockTimeout, Put, leases, open_kv, open_local_cluster
from paxoskv.intents import is_intent
from paxoskv.locks._waiting_list import to_waiters
from paxoskv.member.acceptor import answers
from paxoskv.member.acceptor.host import Host
from paxoskv.member.founding.volume import hold_volume
from paxoskv.member.storage.directory import hold_directory
from tests.conftest import needs_rocksdict
from tests.support.gateway_servers import gateway_processes

HERE = Path(__file__).parent

DIGESTS = {
    "0.2.0-rocksdb": "9a480761d5ef67c5",
    "0.3.0-rocksdb": "ec14aeca466232d6",
    "0.4.0-rocksdb": "22d8fb74979c8632",
    "0.5.0-rocksdb": "e41b4d5853911738",
    "0.5.0-sqlite": "e206ff16be570861",
    "0.6.0-rocksdb": "1c4cbcd7666c8599",
    "0.6.0-sqlite": "5fe74a40e020a5b1",
    "0.8.0-sqlite": "5e74477327e43963",
    "0.15.0-rocksdb": "464d4d03e5351e0d",
    "0.15.0-sqlite": "c60ef1020352660a",
    "0.16.0-rocksdb": "66b9f628298b5f87",
    "0.16.0-sqlite": "8577c654262182c3",
    "0.17.0-rocksdb": "af93626e7e01007e",
    "0.17.0-sqlite": "cd41d035b94193dc",
}
"""The start of each archive's SHA-256. A release that changes what is stored adds archives."""

OTHER_DIGESTS = {
    "bundled": "252ed8c5ec80bfd6",
    "killed": "68ef58e9a74eb759",
    "worn": "a51c0121dd5cf58e",
    "cluster": "167382ba23ee2481",
}
"""Those of the archives with which ``tests/member/storage`` tests the conversions of a store."""


def release_of(name: str) -> tuple[int, ...]:
    return tuple(int(each) for each in name.split(".")[:2])


def archives(*since: int, has_store: bool = True) -> pytest.MarkDecorator:
    """Run a test with each archive from a release on; if it opens no store, once per release."""
    names = [name for name in DIGESTS if release_of(name) >= since]
    if not has_store:
        return pytest.mark.parametrize("name", {release_of(each): each for each in names}.values())
    cases = [pytest.param(each, marks=[needs_rocksdict] * ("rocksdb" in each)) for each in names]
    return pytest.mark.parametrize("name", cases)


@pytest.fixture
def expected(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Unpack an archive into the current directory, and return its ``expected.json``."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall()
    return json.loads(Path("expected.json").read_bytes())


@contextmanager
def opened(directory: str) -> Iterator[Host]:
    with hold_directory(Path(directory)) as held, closing(held.disk()) as disk:
        yield Host(held.identity, disk)


@asynccontextmanager
async def served(directories: list[Path], *options: str) -> AsyncIterator[list[str]]:
    """Run the first members of a cluster as processes, at new addresses."""
    addresses = [str(each) for each in free_addresses(len(directories))]
    for file in (directory / "acceptor.toml" for directory in directories):
        template = re.sub(r'(?m)^address = ".*"', 'address = "%s"', file.read_text())
        file.write_text(template % (*addresses,))
    members = []
    try:
        for directory in directories:
            members.append(await start_acceptor(directory, *options))  # noqa: PERF401 - it may fail
        yield addresses
    finally:
        with trio.CancelScope(shield=True):
            for member in members:
                await member.kill()


def tls_options(name: str) -> list[str]:
    return ["--ca", "tls/ca.pem", "--cert", f"tls/{name}.pem", "--key", f"tls/{name}.key"]


def tls_context(name: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile="tls/ca.pem")
    context.load_cert_chain(f"tls/{name}.pem", f"tls/{name}.key")
    return context


async def lasting(kv: KV) -> dict[str, Any]:
    """Return the keys without a TTL, as ``expected.json`` has them."""
    return {e.key: [e.ver, repr(e.val), None] async for e in kv.scan("") if e.ttl is None}


def backed_up(expected: Any) -> dict[str, Any]:
    """Return the keys without a TTL that the backup has. The others may be too old by now."""
    return {key: each for key, each in expected["live"].items() if not each[2] and key != "last"}


# --- The files ------------------------------------------------------------------------


def test_no_archive_changes_or_is_left_out() -> None:
    files = [*HERE.glob("*.xz"), *(HERE.parent / "member/storage").glob("format?/*.xz")]
    found = {each.name.removesuffix(".tar.xz"): sha256(each.read_bytes()) for each in files}
    assert {name: each.hexdigest()[:16] for name, each in found.items()} == DIGESTS | OTHER_DIGESTS


# --- Data directories -----------------------------------------------------------------


@archives()
@pytest.mark.usefixtures("expected")
async def test_r1_each_member_replays_all_its_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answers, "suppress", lambda _: nullcontext())  # a skipped frame raises
    for number in "123":
        with opened(f"cluster/{number}") as host:
            assert host.top("last") == 0


@archives()
async def test_a_member_that_has_joined_knows_its_epoch_and_its_keys(expected: Any) -> None:
    with opened("joined") as host:
        number, members, coming = host.membership.epoch
        assert (number, [str(each.address) for each in members]) == (2, [expected["joined"]])
        assert host.membership.is_member
        assert not coming
        assert (host.known("before"), host.top("after")) == (0, 0)


@archives(0, 15)
async def test_a_long_ttl_goes_on_where_it_was(expected: Any, monkeypatch) -> None:
    """The members had run for over five seconds since the value was written."""
    _, _, ttl = expected["live"]["expires"]
    monkeypatch.setattr(leases, "now", lambda: 0.0)
    with opened("cluster/1") as host:
        host.expiring.scan("")
        monkeypatch.setattr(leases, "now", lambda: ttl - 500)
        assert not host.expiring.has_expired("expires")
        monkeypatch.setattr(leases, "now", lambda: ttl - 4)
        assert host.expiring.has_expired("expires")


@archives(0, 5)
async def test_a_waiting_list_has_its_waiter(expected: Any) -> None:
    with opened("cluster/1") as host:
        ver, _, _ = expected["live"]["pool#waiters-2"]
        register = host.acceptor.keys.get("pool#waiters-2").register(ver)
    waiters = to_waiters((register.chosen or register.voted.proposal).value)
    assert waiters is not None
    assert len(waiters) == 1


@archives()
@pytest.mark.processes
async def test_a_crashed_cluster_serves_all_that_it_had(name: str, expected: Any) -> None:
    """This is one test, because starting the members takes most of its time."""
    release, options, context = release_of(name), [], None
    if release >= (0, 5):
        options, context = tls_options("127.0.0.1"), tls_context("admin")
    client_ca = ["--client-ca", "tls/client-ca.pem"] if release >= (0, 6) else []
    async with (
        served([Path("cluster", each) for each in "123"], *options, *client_ca) as addresses,
        open_kv(addresses, timeout=60, ssl_context=context) as kv,
    ):
        await check_values(kv, expected["live"])
        await check_locks(kv, release)
        if release >= (0, 4):
            await check_gateway(expected, "--cluster", ",".join(addresses), *options)
        if release >= (0, 6):
            assert (await kv.latest("purged/unused")).deleted
            assert (await kv.create("purged/a", "again")).ver > 1
            await check_limited_certificate(addresses)
        if release >= (0, 16):
            await kv.transact([], lambda seen: {"bank/a": Put(seen["bank/b"].val), "c": Put(0)})
            assert [each.val for each in await kv.history("bank/a")] == [9, 1]
        if release >= (0, 5):
            await check_renewal(addresses, is_limited=release >= (0, 6))


async def check_values(kv: KV, live: dict[str, Any]) -> None:
    for key, (ver, value, ttl) in live.items():
        entry = await kv.get(key, ver)  # by its version, because a waiting list soon expires
        assert (key, repr(entry.val), entry.ttl) == (key, value, ttl)
    assert await lasting(kv) == {key: each for key, each in live.items() if not each[2]}
    assert [(await kv.get("versions", ver)).val for ver in range(5, 21)] == [*range(5, 21)]
    deleted = await kv.latest("deleted")
    assert (deleted.ver, deleted.deleted) == (1, True)


async def check_locks(kv: KV, release: tuple[int, ...]) -> None:
    """The dead holders still hold. Release 0.2.0 wrote ids of 16 bytes, without an owner."""
    owner = "unknown" if release == (0, 2) else "localhost"
    assert [each.partition(":")[0] for each in await kv.contenders("lock")] == [owner, owner]
    blocks = [kv.lock("lock", wait=0)]
    if release >= (0, 5):
        blocks.append(kv.semaphore("pool", 2, wait=0))
    if release >= (0, 8):
        blocks.append(kv.claim("jobs/", wait=0))
    for block in blocks:
        with pytest.raises(LockTimeout):
            async with block:
                pass
    if release >= (0, 8):
        await kv.delete("jobs/a#lock")  # as its expiry would
        async with kv.claim("jobs/", wait=60) as job:  # release 0.8.0 wrote no attempt
            assert (job.entry.val, job.attempts) == ("a job", 1 if release == (0, 8) else 2)


async def check_gateway(expected: Any, *options: str) -> None:
    session = expected["session"]
    async with gateway_processes(1, *options, token=expected["secret"]) as (gateway,):
        call = gateway.endpoint.call
        assert [
            (each["Key"], base64.b64decode(each["Value"]), each["Flags"], each.get("Session"))
            for each in (await call("GET", "kv/web/?recurse")).pairs
        ] == [("web/free", b"free", 8, None), ("web/held", b"held", 7, session)]
        (info,) = (await call("GET", f"session/info/{session}")).json
        assert (info["Name"], info["TTL"]) == ("old", "86400s")
        assert (await call("PUT", "kv/other", b"v")).status == 403
        other = (await call("PUT", "session/create")).json["ID"]
        assert (await call("PUT", f"kv/web/held?acquire={other}", b"v")).json is False
        assert (await call("PUT", f"session/destroy/{session}")).json is True
        assert (await call("PUT", f"kv/web/held?acquire={other}", b"v")).json is True


async def check_limited_certificate(addresses: list[str]) -> None:
    async with open_kv(addresses, timeout=60, ssl_context=tls_context("app")) as kv:
        assert (await kv.latest("app/a")).val == "for a limited certificate"
        with pytest.raises(Denied):
            await kv.latest("plain")
        with pytest.raises(Denied):
            await kv.put("app/a", 0)


async def check_renewal(addresses: list[str], *, is_limited: bool) -> None:
    """The CAs sign new certificates, which keep the rights of the old ones."""
    name = "app" if is_limited else "admin"
    before = Path(f"tls/{name}.pem").read_bytes()
    await run_command("cert", "tls", name)
    assert Path(f"tls/{name}.pem").read_bytes() != before
    if is_limited:
        await check_limited_certificate(addresses)
    else:
        async with open_kv(addresses, timeout=60, ssl_context=tls_context(name)) as kv:
            await kv.put("plain", 0)


@archives(0, 16)
@pytest.mark.processes
@pytest.mark.usefixtures("expected")
async def test_r14_a_crashed_member_finishes_or_undoes_its_open_transactions() -> None:
    keys = "decided/a", "decided/b", "staged/a", "staged/b"
    with opened("unfinished") as host:
        for key in keys:
            register = host.acceptor.keys.get(key).register(host.top(key))
            assert is_intent((register.chosen or register.voted.proposal).value)
    async with served([Path("unfinished")]) as addresses, open_kv(addresses, timeout=60) as kv:
        found = await kv.get_many(keys)
    values = {key: each.val for key, each in found.items()}
    assert values == {"decided/a": 9, "decided/b": 1, "staged/a": 10}


@archives(0, 5)
@pytest.mark.processes
async def test_an_interrupted_bootstrap_can_be_finished(expected: Any) -> None:
    """The command itself would need the port that is in the founding record."""
    with hold_volume(Path("volume")) as volume:
        assert volume.is_prepared
        assert volume.record.checksum == sha256(Path("backup").read_bytes()).digest()
        token_base = volume.record.token_base
        volume.launch()
    async with served([Path("volume")]) as addresses, open_kv(addresses, timeout=60) as kv:
        assert await lasting(kv) == backed_up(expected)
        async with kv.lock("new") as held:
            assert held.token >= token_base > 0


# --- Backups and exports --------------------------------------------------------------


@archives(0, 3, has_store=False)
@pytest.mark.processes
async def test_a_backup_is_restored(expected: Any) -> None:
    await run_command("restore", "backup", "restored", *map(str, free_addresses(1)))
    async with served([Path("restored/1")]) as addresses, open_kv(addresses, timeout=60) as kv:
        assert await lasting(kv) == backed_up(expected)
        deleted = await kv.latest("deleted")
        assert (deleted.ver, deleted.deleted) == (1, True)


@archives(0, 4, has_store=False)
@pytest.mark.processes
async def test_an_export_is_imported(expected: Any) -> None:
    async with open_local_cluster() as cluster, open_kv(cluster.addresses, timeout=60) as kv:
        await run_command("import", "export", "--cluster", ",".join(cluster.addresses))
        found = {each.key: each async for each in kv.scan("")}
    assert [found.pop(key).val["value"] for key in ("web/free", "web/held")] == [b"free", b"held"]
    assert {key: [repr(each.val), each.ttl] for key, each in found.items()} == {
        key: each[1:]
        for key, each in expected["live"].items()
        if not key.startswith((".gateway/", "web/", "pool", "lock", "jobs/a#", "last"))
    }
