"""A backup from the surviving data directories of a cluster that has lost its majority.

Opening a directory replays its journal and may upgrade its format, so each is opened as a copy. Its
keys go to a temporary file in order, and these files are merged: only one store is open at a time.

Votes count, not only what is known to be chosen: an acceptor learns that a write is chosen after
the writer does, so the last acknowledged writes exist on the acceptor only as votes.
"""

from __future__ import annotations

import logging
import pickle
import shutil
import tempfile
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from heapq import merge
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from ..acceptor.host import Host
from ..errors import DirectoryError, StoreDamaged, StoreError
from ..limits import KIB
from ..paxos.eras import zero_of
from ..paxos.messages import NO_TOP
from ..storage.directory import IDENTITY_FILE, Directory, hold_directory
from ..storage.disk import Disk
from ._progress import Progress
from .file import BackupError, BackupWriter, Guarantee, Summary

logger: Final = logging.getLogger(__name__)

MAX_NAMED_KEYS: Final = 100
"""How many of the keys that are based only on votes are logged. The file lists all of them."""

_BATCH_BYTES: Final = 256 * KIB  # of the tops that are written to a temporary file at a time
_TOP_BYTES: Final = 128  # the overhead of a top, besides its key and its value


class _Top(NamedTuple):
    """The highest version of a key for which one acceptor has a vote, or knows what is chosen."""

    key: str
    ver: int
    is_chosen: bool
    ballot: tuple[object, ...]
    proposal_id: tuple[object, ...]
    value: bytes | None


def back_up_directories(paths: Sequence[Path], writer: BackupWriter) -> Summary:
    """Write the latest version of every key in these directories, without changing them.

    Raises:
        BackupError: the directories belong to different clusters, or one is not a data directory,
            is damaged or cannot be copied.
        DirectoryError: one of them is in use, or its identity cannot be read.
    """
    with ExitStack() as stack:
        distinct = {path.resolve(): path for path in paths}.values()
        directories = [stack.enter_context(_hold(each)) for each in distinct]
        first, *others = directories
        for other in others:
            if other.identity.cluster != first.identity.cluster:
                raise BackupError(
                    f"{first.path} and {other.path} belong to different clusters; give "
                    "directories of one cluster only"
                )
        writer.begin(first.identity.cluster, first.identity.token_base)
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paxoskv-backup-")))
        streams = [
            stack.enter_context(closing(_extract(directory, scratch / str(number))))
            for number, directory in enumerate(directories)
        ]
        progress = Progress("writing the backup")
        named = 0
        for key, tops in groupby(merge(*streams, key=attrgetter("key")), attrgetter("key")):
            best = _likeliest([*tops])
            writer.add(key, best.ver, best.value)
            if not best.is_chosen:
                writer.add_uncertain(key)
                named += 1
                if named <= MAX_NAMED_KEYS:
                    logger.info("version %d of %r rests on votes alone", best.ver, key)
            progress.advance(1)
    return writer.finish(Guarantee.SURVIVORS)


def _hold(path: Path) -> AbstractContextManager[Directory]:
    # `hold_directory` would suggest serving or creating a directory, which is wrong here.
    with suppress(OSError):  # which `hold_directory` reports
        if not (path / IDENTITY_FILE).exists():
            raise BackupError(
                f"{path} is no data directory: it has no {IDENTITY_FILE}; give the directory of "
                "each surviving acceptor with a --from of its own"
            )
    return hold_directory(path, sync=False)


def _likeliest(tops: list[_Top]) -> _Top:
    """Return the highest version's chosen value, or else the likeliest to be chosen (rule R4)."""
    # Only ballot 0 can have votes for several proposals. Then the most frequent one wins.
    return max(tops, key=lambda top: (top.ver, top.is_chosen, top.ballot, tops.count(top)))


def _extract(directory: Directory, scratch: Path) -> Generator[_Top, None, None]:
    """Save the tops of a directory in a new scratch directory, and return an iterator over them."""
    progress = Progress(f"reading {directory.path}")
    copy, tops = scratch / "copy", scratch / "tops"
    try:
        copy.mkdir(parents=True)
        directory.copy_to(copy)
        with closing(Disk(copy, directory.identity)) as disk, tops.open("wb") as file:
            host = Host(directory.identity, disk)
            _warn_unless_member(host, directory.path)
            for batch in _batches(host):
                pickle.dump(batch, file)
                progress.advance(len(batch))
        shutil.rmtree(copy)
    except (DirectoryError, StoreDamaged) as error:
        reason = str(error.args[0]).replace(str(copy), str(directory.path))
        raise BackupError(f"{reason}; make the backup from the other directories") from None
    except (StoreError, OSError) as error:
        raise BackupError(
            f"cannot make a temporary copy of {directory.path}: {error}; if there is no room for "
            f"it in {tempfile.gettempdir()}, set TMPDIR"
        ) from None
    return _load(tops)


def _warn_unless_member(host: Host, path: Path) -> None:
    if host.membership.is_removed:
        logger.warning("%s was removed from the cluster, and lacks what was written since", path)
    elif host.identity.acceptor not in dict(host.membership.epoch.members):
        logger.warning("%s had not finished joining the cluster, and may lack any key", path)


def _batches(host: Host) -> Iterator[list[tuple[Any, ...]]]:
    """Yield the fields of the tops of an acceptor, in the order of the keys."""
    zero = zero_of(host.membership.epoch.number)
    batch: list[tuple[Any, ...]] = []
    size = 0
    for name, key in host.acceptor.keys.after("", ""):
        ver = key.top_from(zero)
        if ver == NO_TOP:
            continue  # the key has only promises, or void votes
        _, vote, proposal = key.register(ver)  # as stored, so the ballots of later eras are higher
        if proposal is not None:
            batch.append((name, ver, True, (), (), proposal.value))
        else:
            assert vote is not None, "the top has a vote, or is known as chosen"
            proposal = vote.proposal
            batch.append((name, ver, False, (*vote.ballot,), (*proposal.id,), proposal.value))
        size += _TOP_BYTES + len(name) + len(proposal.value or b"")
        if size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch


def _load(path: Path) -> Generator[_Top, None, None]:
    with path.open("rb") as file:
        while file.peek(1):
            yield from map(_Top._make, pickle.load(file))  # noqa: S301 - this process wrote it
