"""Keeps a member's file operations inside the directory that it has opened.

A path can come to lead elsewhere: a volume is mounted late, or a directory is renamed. An engine
that opens its files by that path would then write into another store, and delete the files that it
does not know there. Checking the path first leaves a window between the check and the write.

So a member opens its directory once, and reaches every file through ``/proc/self/fd/N``, which
Linux resolves to the open directory itself. Without ``/proc``, as on macOS, only the check remains.

A member reacts to each of these events within two seconds:

- Its path leads to another directory: it exits with 6, and says where its data is. With SQLite, a
  late mount can stop it from serving until the mount is undone.
- Its journal or store is deleted: it stops serving, but keeps the files open for a rescue.
- Its path leads nowhere: it warns. If it has no cluster yet, it exits with 6.
- Files appear in its empty directory while it waits for a cluster: it waits for a restart.
"""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress
from pathlib import Path, PosixPath
from typing import Final

from paxoskv._system import refuse_on_windows
from paxoskv.errors import DirectoryError

from .files import exists, is_deleted, leads_elsewhere

logger: Final = logging.getLogger("paxoskv.storage.binding")

DESCRIPTORS: Final = "/proc/self/fd"

_names: Final[dict[str, str]] = {}
"""For the bound path of each open directory, the path that the user knows."""


class DirectoryReplacedError(DirectoryError):
    """The path of an open directory now leads to another directory."""


class BoundPath(PosixPath):
    """A path that starts at the descriptor of an :class:`OpenDirectory`.

    ``str(path)`` is for the system: ``/proc/self/fd/5/journal-1``. ``f"{path}"`` is for messages:
    ``/var/lib/paxoskv/journal-1``.
    """

    def __format__(self, spec: str) -> str:
        """Return the path as the user knows it."""
        return format(with_user_paths(self), spec)


def with_user_paths(source: object) -> str:
    """Return a path, or an error of the system or an engine, with the paths that the user knows."""
    return re.sub(rf"{DESCRIPTORS}/\d+", lambda bound: _names.get(bound[0], bound[0]), str(source))


class OpenDirectory:
    """A directory that stays the same, whatever happens at its path. The caller must close it.

    Args:
        path: where it is now.
        name: what messages about its files call it instead, if it is a temporary copy.

    Attributes:
        path: the path by which it was opened, for messages.
        descriptor: its file descriptor.
        bound: the path for all file operations. It must not be used after :meth:`close`, because
            another directory may get the same descriptor.

    Raises:
        OSError: it cannot be opened.
    """

    def __init__(self, path: Path, name: Path | None = None) -> None:
        refuse_on_windows("a data directory")
        self.path = self.bound = path
        self._absolute = path.absolute()  # a mount over the working directory must be noticed too
        self._resolved = os.path.realpath(path)
        self._is_missing = False
        self.descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        bound = BoundPath(DESCRIPTORS, str(self.descriptor))
        if self._is_at(str(bound)):
            self.bound, _names[str(bound)] = bound, f"{name or path}"

    def is_deleted(self) -> bool:
        """Return whether there is proof that the directory was deleted or replaced."""
        return is_deleted(self.descriptor, self._absolute)

    def check_path(self) -> None:
        """Check that no other directory is at the path. A path that leads nowhere proves nothing.

        Raises:
            DirectoryReplacedError: the message says where this directory is now.
        """
        if leads_elsewhere(self._absolute, self.descriptor):
            raise DirectoryReplacedError(
                f"{self.path} now leads to another directory, in which nothing was changed. "
                f"{self._whereabouts()}"
            )

    def is_missing(self) -> bool:
        """Return whether the path leads nowhere, as after an empty volume was mounted above it."""
        with suppress(OSError):
            return not exists(self._absolute)
        return False

    def warn_if_missing(self) -> None:
        """Warn once if the path leads nowhere."""
        was_missing, self._is_missing = self._is_missing, self.is_missing()
        if self._is_missing and not was_missing:
            logger.warning(
                "goes on, but a restart would not find %s. %s", self.path, self._whereabouts()
            )

    def _whereabouts(self) -> str:
        try:
            now = str(Path(DESCRIPTORS, str(self.descriptor)).readlink())
            status = os.fstat(self.descriptor)
        except OSError:
            return "This member's data is in the directory that was there before: put that back"
        if self._is_at(now):
            return f"This member's data is in {now}: move it back, or start the member there"
        if not status.st_nlink:
            return "This member's directory was deleted"
        if now == self._resolved:
            return (
                f"This member's data is in {now}, hidden under a later mount: unmount that, and "
                "start the member again"
            )
        return (
            f"This member's data is on the volume that was unmounted from {self._resolved} (device "
            f"{os.major(status.st_dev)}:{os.minor(status.st_dev)}): mount that, and start the "
            "member again"
        )

    def _is_at(self, path: str) -> bool:
        with suppress(OSError):
            return os.path.samestat(Path(path).stat(), os.fstat(self.descriptor))
        return False

    def close(self) -> None:
        """Close the directory."""
        _names.pop(str(self.bound), None)
        os.close(self.descriptor)
