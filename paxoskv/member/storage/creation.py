"""Creates data directories, for ``paxoskv init``, ``restore``, ``join`` and ``start``."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from paxoskv._base.identity import Address, Epoch, Identity, new_cluster
from paxoskv._primitives.advice import WHEN_READY
from paxoskv._system import refuse_on_windows
from paxoskv.errors import DirectoryError, StoreError

from .disk import STORE, Disk
from .files import sync_directory, write_file
from .identity_file import IDENTITY_FILE, identity_text
from .keys import Keys
from .owners import naming_owners

_PRIVATE: Final = 0o700  # stored values may be secret, so other users get no access

_REUSE: Final = (
    ". It has an acceptor's data, which may be the last copy. If that acceptor is refused or "
    f"damaged, you may empty this directory instead, but {WHEN_READY}"
)


def init_cluster(
    base: Path,
    addresses: Sequence[Address],
    token_base: int = 0,
    load: Callable[[Keys], None] | None = None,
) -> list[Path]:
    """Create the data directories of a new cluster: ``base/1``, ``base/2``, and so on.

    Either all are created or none, and existing files are never changed.

    Args:
        base: where to make them: a path that does not exist yet, or an empty directory, which is
            filled and not replaced.
        addresses: where clients will find each acceptor.
        token_base: what the cluster's clients add to a version to get a fencing token.
        load: writes the cluster's initial keys, if it is restored from a backup.

    Returns:
        The directories, in the order of the addresses.

    Raises:
        ValueError: there are too few or too many addresses, one occurs twice, or clients could
            not find an acceptor at one of them.
        DirectoryError: the directories cannot be made.
    """
    identities = [each._replace(token_base=token_base) for each in new_cluster(addresses)]
    command = "init" if load is None else "restore"
    base = Path(os.path.abspath(base))  # noqa: PTH100 - keeps a symbolic link as it is
    with naming_owners(base), _making(base, command) as aside:
        made = {aside / str(number): each for number, each in enumerate(identities, 1)}
        for path, identity in made.items():
            path.mkdir()
            _fill(path, identity, f"Acceptor {path.name} of {len(made)}", command)
        if load is not None:
            Disk.preload(made, load)
    return [base / str(number) for number, _ in enumerate(identities, 1)]


def init_newcomer(
    path: Path, address: Address, cluster: bytes, epoch: Epoch, token_base: int = 0
) -> None:
    """Create the data directory of an acceptor that will join an existing cluster.

    Args:
        path: where to make it, as for :func:`init_cluster`.
        address: where clients will find the acceptor.
        cluster: the id of the cluster.
        epoch: an epoch of the cluster.
        token_base: the cluster's token base.

    Raises:
        ValueError: clients could not find an acceptor at this address.
        DirectoryError: the directory cannot be made.
    """
    (alone,) = new_cluster([address])
    path = Path(os.path.abspath(path))  # noqa: PTH100 - keeps a symbolic link as it is
    with naming_owners(path), _making(path, "join") as aside:
        identity = alone._replace(cluster=cluster, token_base=token_base)
        _fill(aside, identity, "A further acceptor", "join", epoch)
        with suppress(FileNotFoundError, PermissionError):  # a volume may have another owner
            path.chmod(_PRIVATE)


def init_member(
    path: Path,
    identity: Identity,
    joins: Epoch | None = None,
    load: Callable[[Keys], None] | None = None,
) -> None:
    """Create one data directory for ``paxoskv start``. After a failure, the caller removes it.

    Args:
        path: where to make it. It must not exist.
        joins: an epoch of the existing cluster, if the acceptor is a newcomer.
        load: writes the initial keys, if the acceptor founds a cluster from a backup.

    Raises:
        OSError, StoreError: the disk fails.
    """
    refuse_on_windows("a data directory")
    path.mkdir()
    _fill(path, identity, "A further acceptor" if joins else "An acceptor", "start", joins)
    if load is not None:
        Disk.preload({path: identity}, load)


def _fill(
    directory: Path, identity: Identity, title: str, command: str, joins: Epoch | None = None
) -> None:
    """Initialize an empty directory as a data directory."""
    directory.chmod(_PRIVATE)
    write_file(directory / IDENTITY_FILE, identity_text(title, command, identity))
    Disk.create(directory, identity, joins)
    (directory / STORE).chmod(_PRIVATE)  # it may be moved into a volume that others can read
    sync_directory(directory)


@contextmanager
def _making(base: Path, command: str) -> Iterator[Path]:
    """Yield an empty staging directory. If the block succeeds, move its contents to ``base``.

    Raises:
        DirectoryError: ``base`` is not empty, or the disk fails.
    """
    refuse_on_windows("a data directory")
    try:
        # A new file system is empty except for lost+found.
        there = {each.name for each in base.iterdir()} - {"lost+found"} if base.is_dir() else set()
        into = base.is_dir() and not there
        if there and all(name.startswith(_aside(base)) for name in there):
            raise DirectoryError(
                f"{base} has what an interrupted `paxoskv {command}` left behind: remove "
                + ", ".join(sorted(there))
            )
        if base.exists() and not into:
            raise DirectoryError(
                f"{base} exists already, and nothing was changed; choose another directory"
                + (_REUSE if IDENTITY_FILE in there else "")
            )
        base.parent.mkdir(parents=True, exist_ok=True)
        # Build everything under a temporary name, then move it into place. The move is atomic if
        # `base` does not exist yet.
        where = base if into else base.parent
        aside = where / f"{_aside(base)}{secrets.token_hex(8)}"
        aside.mkdir()
        try:
            yield aside
            sync_directory(aside)
            if into:
                _move_into(aside, base)
            else:
                aside.rename(base)
        except BaseException:
            shutil.rmtree(aside, ignore_errors=True)
            raise
        sync_directory(where)
    except OSError as error:
        raise DirectoryError(f"cannot make {base}: {os.strerror(error.errno or 0)}") from None
    except StoreError as error:
        raise DirectoryError(f"cannot make {base}: {error}") from None


def _aside(base: Path) -> str:
    """Return the name prefix of the staging directory for ``base``."""
    return f".{base.name}.init-"


def _move_into(aside: Path, base: Path) -> None:
    """Move the staged entries into place, directories first. On failure, remove those moved."""
    moved: list[Path] = []
    try:
        for made in sorted(aside.iterdir(), key=lambda each: (each.is_file(), each)):
            made.rename(base / made.name)
            moved.append(base / made.name)
        aside.rmdir()
    except BaseException:
        for directory in moved:
            shutil.rmtree(directory, ignore_errors=True)
        raise
