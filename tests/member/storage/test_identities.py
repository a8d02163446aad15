"""The parts of a data directory must all belong to the same acceptor (R10)."""

from __future__ import annotations

from contextlib import closing

import pytest

from paxoskv._base.identity import Address, new_cluster, new_id
from paxoskv.errors import DirectoryError, StoreDamaged
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.creation import init_member, init_newcomer
from paxoskv.member.storage.directory import hold_directory
from paxoskv.member.storage.disk import STORE, Disk
from paxoskv.member.storage.engines import open_store
from paxoskv.member.storage.identity_file import IDENTITY_FILE
from paxoskv.member.storage.records import owner_row
from tests.support.directories import use_small_journals

ME, OTHER = new_cluster([Address("a", 1), Address("b", 1)])


@pytest.fixture
def path(tmp_path, monkeypatch):
    use_small_journals(monkeypatch)
    init_member(tmp_path / "member", ME)
    return tmp_path / "member"


def test_r10_a_store_is_refused_if_any_part_of_the_identity_differs(path):
    for identity, message in [
        (OTHER, "store of another acceptor"),
        (ME._replace(cluster=new_id()), "store of another acceptor"),
        (ME._replace(members=ME.members[:1]), "of other members"),
        (ME._replace(token_base=5), "token_base = 0"),
    ]:
        with closing(Disk(path, identity)) as disk, pytest.raises(DirectoryError, match=message):
            disk.open()


def test_r10_a_store_without_a_known_identity_row_is_refused(path):
    for row, error, message in [
        (None, StoreDamaged, "does not say whose it is"),
        (owner_row(ME, 20), DirectoryError, "another release"),
    ]:
        with closing(open_store(path / STORE)) as rows:
            rows.write([(b"identity", row)])
        with closing(Disk(path, ME)) as disk, pytest.raises(error, match=message):
            disk.open()


@pytest.mark.parametrize("earlier", [6, 7])
def test_r1_a_store_gets_format_8_before_its_journal_is_used_and_keeps_it(path, earlier):
    """0.16.0 lowers the format at a clean stop. Releases before it would skip votes in a replay."""
    with closing(open_store(path / STORE)) as rows:
        rows.write([(b"identity", owner_row(ME, earlier))])
    with closing(Disk(path, OTHER)) as disk, pytest.raises(DirectoryError, match="another accep"):
        disk.open()
    with closing(Disk(path, ME)) as disk:
        keys, _ = disk.open()
        assert keys.rows.get([b"identity"]) == [owner_row(ME, 8)]
        Host(ME, disk).stop()
    with closing(open_store(path / STORE)) as rows:
        assert rows.get([b"identity"]) == [owner_row(ME, 8)]


def test_r10_the_ids_in_the_settings_are_checked(path):
    text = (path / IDENTITY_FILE).read_text()
    for old, new in (ME.cluster, ME.cluster[1:]), (ME.acceptor, new_id()):
        (path / IDENTITY_FILE).write_text(text.replace(old.hex(), new.hex(), 1))
        with pytest.raises(DirectoryError, match="is damaged"), hold_directory(path, sync=False):
            pass


def test_r10_the_journal_of_another_acceptor_is_never_replayed(path, tmp_path):
    init_member(tmp_path / "other", OTHER)
    with closing(Disk(path, ME)) as own, closing(Disk(tmp_path / "other", OTHER)) as other:
        own.open()
        _, journal = other.open()
        assert [*journal.replay(0)] == []
        journal.rotate()
        journal.add(b"a vote of the other acceptor")
        journal.sync()
    for file in tmp_path.glob("other/journal-?"):
        file.replace(path / file.name)
    with closing(Disk(path, ME)) as own:
        assert [*own.open()[1].replay(0)] == []


def test_r10_a_newcomer_gets_a_new_id_at_the_address_of_a_member(tmp_path):
    init_newcomer(tmp_path, ME.address, ME.cluster, ME.first_epoch)
    with hold_directory(tmp_path, sync=False) as held:
        assert held.identity.acceptor not in ME.first_epoch.all_members
