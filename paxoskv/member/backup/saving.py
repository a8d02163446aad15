"""Gives a new backup its name, without destroying an earlier one that is still needed.

A new backup takes the first of the names ``FILE``, ``FILE.new-1``, ``FILE.new-2`` and so on that is
free, or has a backup that it supersedes. So after a mistaken deletion, a timer keeps the last good
backup in ``FILE``, and renews ``FILE.new-1`` at each run instead of filling the disk.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from paxoskv._system import fcntl
from paxoskv.member.storage.files import sync_directory

from .file import BackupError, BackupWriter, Guarantee, begins_like_backup
from .table import TableError

_MAX_NUMBER: Final = 20  # the highest N of FILE.new-N and FILE.incomplete-N

_ABANDONED_AFTER: Final = 12 * 3600
"""Seconds without a change after which a temporary file is taken for that of a killed run. Its lock
cannot tell, because another machine may write to the same folder."""


@contextmanager
def writing(path: Path, why_needed: Callable[[Path, Path], str | None]) -> Iterator[BackupWriter]:
    """Yield a writer for a new file that only its owner may read.

    If the ``with`` block succeeds, the file is durable, and is at the writer's ``path``. Otherwise
    no backup has changed, and no temporary file is left behind.

    A backup that lacks keys replaces nothing, and is named ``path.incomplete-N``. Only that of
    survivors takes a free ``path``: no nightly job makes it, and scripts look for it there.

    Args:
        why_needed: given an old file and the new one, returns why the old one must stay, or None.

    Raises:
        BackupError: the file cannot be written, another process is writing it, all its names are
            taken, or what is at ``path`` is not a backup.
    """
    target = Path(os.path.realpath(path))  # preserve a symbolic link
    try:
        _check_is_backup(path)
        with _only_writer(target) as prefix:
            descriptor, name = tempfile.mkstemp(".partial", prefix, target.parent)
            try:
                with open(descriptor, "wb") as file:  # noqa: PTH123 - a descriptor, not a path
                    yield (writer := BackupWriter(file))
                    file.flush()
                    os.fsync(descriptor)
                sync_directory(target.parent)  # on macOS, only this flushes the drive's cache
                chosen = _choose_name(target, Path(name), writer, why_needed)
                Path(name).replace(chosen)
                writer.path = path if chosen == target else chosen
            except BaseException:
                with suppress(OSError):
                    Path(name).unlink()
                raise
    except OSError as error:
        raise BackupError(
            f"cannot write {path}: {error.strerror}; an earlier file of that name is unchanged"
        ) from None
    try:
        sync_directory(target.parent)
    except OSError as error:
        raise BackupError(f"{path} is written, but may not be on disk: {error.strerror}") from None


def _check_is_backup(path: Path) -> None:
    """Raise ``BackupError`` if there is something at ``path`` that no backup may ever replace."""
    if path.exists() and not path.is_file():
        raise BackupError(
            f"{path} is not a regular file; give the name of a file to write, or - for standard "
            "output"
        )
    if path.exists() and not begins_like_backup(path):
        raise BackupError(
            f"{path} is not a paxoskv backup, and is unchanged; give another file name, or "
            "delete it first"
        )


@contextmanager
def _only_writer(target: Path) -> Iterator[str]:
    """Keep other runs away from ``target``, and yield the prefix for its temporary file.

    Otherwise a run could replace a backup that has arrived after it compared the files. The lock
    has a file of its own, because a user's ``flock`` may hold the target or its directory. On a
    file system without locks, the run goes ahead, since that risk is smaller than having no backup.
    """
    for old in target.parent.glob(".paxoskv-backup-*.partial"):  # a nightly name never recurs
        with suppress(OSError):
            if old.lstat().st_mtime < time.time() - _ABANDONED_AFTER:
                old.unlink()
    prefix = f".paxoskv-backup-{sha256(os.fsencode(target.name)).hexdigest()[:16]}"
    lock = target.parent / f"{prefix}.partial"
    descriptor = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    with open(descriptor, "wb"):  # noqa: PTH123 - a descriptor, not a path
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # A holder deletes the file when it ends.
            is_taken = not os.path.samestat(os.fstat(descriptor), lock.stat())
            leftovers = [*target.parent.glob(f"{prefix}-*.partial")]  # of a run that was killed
        except OSError as error:
            is_taken, leftovers = isinstance(error, BlockingIOError | FileNotFoundError), []
        if is_taken:
            raise BackupError(f"another backup is writing {target}; try again when it has ended")
        try:
            for leftover in leftovers:
                leftover.unlink()
            yield f"{prefix}-"
        finally:
            with suppress(OSError):
                lock.unlink()


def _choose_name(
    target: Path, new: Path, writer: BackupWriter, why_needed: Callable[[Path, Path], str | None]
) -> Path:
    """Return where a finished backup belongs, and tell its writer why ``target`` must stay."""
    kind = "incomplete" if writer.lacks_keys else "new"
    names = [Path(f"{target}.{kind}-{number}") for number in range(1, _MAX_NUMBER + 1)]
    if not writer.lacks_keys or writer.guarantee is Guarantee.SURVIVORS:
        names.insert(0, target)
    for name in names:
        if not name.exists() or (name.is_file() and not name.stat().st_size):
            return name
        if not writer.lacks_keys:
            try:
                _check_is_backup(name)
                reason = why_needed(name, new)
            except (BackupError, TableError) as error:
                reason = f"the two cannot be compared ({error})"
            if reason is None:
                return name
            writer.why_kept = writer.why_kept or reason
    raise BackupError(
        f"no backup was made: the names up to {names[-1]} have files that may still be needed; "
        "move them elsewhere, or give another file name"
    )
