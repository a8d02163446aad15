"""What :meth:`.KV.mirror` returns: a read-only mapping that follows the keys with a prefix."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from typing import Any, Self

import trio

from paxoskv import leases
from paxoskv._base.arguments import Seconds, check_int, check_optional_wait
from paxoskv._base.copying import Unpicklable
from paxoskv.client.features.local_copy import LocalCopy, Versions
from paxoskv.client.namespace import ClientView
from paxoskv.limits import MAX_VERSION
from paxoskv.values import decode_valid


class _Snapshot(Mapping[str, Any]):
    """The values of a mirror at one moment. They are decoded on demand."""

    def __init__(self, versions: Versions) -> None:
        self._versions = versions.copy()

    def __getitem__(self, key: str) -> Any:
        _, value = self._versions[key]
        return decode_valid(value)

    def __iter__(self) -> Iterator[str]:
        return iter(self._versions)

    def __len__(self) -> int:
        return len(self._versions)

    def __repr__(self) -> str:
        return repr(dict(self))


class BaseMirror(Mapping[str, Any]):
    """The reads of a mirror, which are the same on trio, for threads and for asyncio."""

    @abstractmethod
    def _copy(self) -> LocalCopy:
        """Return the local copy that serves this process, without waiting for it to load."""

    @abstractmethod
    def _closed_with(self, values: LocalCopy) -> Self:
        """Return a new mirror of the same client, which is closed and has these values."""

    def __copy__(self) -> Self:
        """Return a closed mirror with the current values. Entering it lets it follow again."""
        with suppress(RuntimeError):  # a mirror that was never entered has no values to wait for
            self._versions()
        return self._closed_with(self._copy().snapshot())

    def _versions(self) -> Versions:
        return self._copy().versions()

    def __getitem__(self, key: str) -> Any:
        _, value = self._versions()[key]
        return decode_valid(value)

    def __contains__(self, key: object) -> bool:
        return key in self._versions()

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self._versions())

    def __repr__(self) -> str:
        return f"<{self._copy()}>"

    # Otherwise Sentry would copy the values into its reports, and wait for them in an outage.
    __sentry_repr__ = __repr__

    def keys(self) -> KeysView[str]:
        """Return a snapshot of the keys, in no particular order."""
        return _Snapshot(self._versions()).keys()

    def values(self) -> ValuesView[Any]:
        """Return a snapshot of the values."""
        return _Snapshot(self._versions()).values()

    def items(self) -> ItemsView[str, Any]:
        """Return a snapshot of the keys with their values.

        Copy a mirror with ``dict(mirror.items())`` or ``copy.copy``. ``dict(mirror)`` looks up one
        key after another, and raises ``KeyError`` if one of them is deleted meanwhile.
        """
        return _Snapshot(self._versions()).items()

    @property
    def age(self) -> float:
        """Seconds since the mirror was last known to be up to date; infinite until it is loaded.

        It stays below 2 while a quorum responds promptly. It grows during an outage or a burst of
        changes, until the mirror has caught up, and after the mirror is closed.
        """
        return leases.now() - self._copy().confirmed

    @property
    def revision(self) -> int:
        """A local number that increases whenever a value is added, changed or dropped."""
        self._versions()
        return self._copy().revision

    def _wait_arguments(self, timeout: Seconds | None, after: int | None) -> tuple[int, float]:
        """Check the arguments of ``wait``, and return those of :meth:`.LocalCopy.wait`."""
        seconds, revision = check_optional_wait(timeout), self.revision
        if after is not None:
            revision = check_int(after, "a revision", 0, MAX_VERSION)
        return revision, seconds


class Mirror(BaseMirror, Unpicklable):
    """A read-only mapping from the keys with a prefix to their values; see :meth:`.KV.mirror`.

    It follows the cluster while its ``async with`` block runs, and then keeps its last values. It
    may be entered again, also by several tasks at once. Any thread may read it. Each read returns
    a new copy of the value.
    """

    _advice = (
        "a mirror of paxoskv on trio cannot be pickled: copy its values with "
        "dict(mirror.items()), or call mirror() in the other process"
    )

    def __init__(self, client: ClientView, prefix: str, namespace: str = "") -> None:
        self._client = client
        self._own = LocalCopy(prefix, namespace=namespace)
        self._blocks = 0  # how many `async with` blocks are running, or being entered

    def _copy(self) -> LocalCopy:
        return self._own

    def _closed_with(self, values: LocalCopy) -> Self:
        mirror = type(self)(self._client, values.prefix)
        mirror._own = values
        return mirror

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> Self:
        await self._client.admit()
        self._blocks += 1
        try:
            self._own.start(self._client)
            await self._own.load()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_: object) -> None:
        self._blocks -= 1
        if not self._blocks:
            self._own.close()

    @trio.lowlevel.enable_ki_protection
    async def wait(self, timeout: Seconds | None = None, *, after: int | None = None) -> bool:
        """Wait until a value is added, changed or dropped. An outage does not end the wait.

        Args:
            timeout: how many seconds to wait; None: no limit.
            after: an earlier :attr:`revision`, so that changes since then count too; None: the
                current one.

        Returns:
            Whether the mirror has changed; false: the timeout has passed.

        Raises:
            trio.ClosedResourceError: the mirror or its client is closed.
            TooLarge: the mirror has outgrown its limits.
        """
        return await self._own.wait(*self._wait_arguments(timeout, after))
