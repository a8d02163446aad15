"""What happens if an object that cannot leave its process is copied or pickled."""

from __future__ import annotations

from typing import ClassVar, NoReturn, Self


class Unpicklable:
    """Refuses ``pickle`` and ``copy.deepcopy`` with advice. ``copy.copy`` returns the object.

    Without this, the error would name some lock or socket deep inside the client.
    """

    _advice: ClassVar[str]  # the message of the TypeError

    def __reduce__(self) -> NoReturn:
        raise TypeError(self._advice)

    def __copy__(self) -> Self:
        return self


class UncopyableIterator(Unpicklable):
    """Refuses ``copy.copy`` too, as generators do: a copy would take entries from the original."""

    _advice = (
        "a paxoskv scan or watch cannot be copied or pickled: call it again where you need it, "
        "with `after` to continue"
    )

    def __copy__(self) -> NoReturn:
        raise TypeError(self._advice)


class UnpicklableCluster(Unpicklable):
    """The base of the local clusters of all three APIs."""

    _advice = "a local cluster of paxoskv cannot be pickled: pass its `addresses` instead"


class SingleUse(Unpicklable):
    """The base of the context managers that ``open_kv`` and ``open_local_cluster`` return.

    Each wraps a generator. Entering it a second time would resume the generator, and so close the
    client or the cluster that the first block still uses.
    """

    _advice = (
        "what an open_ function of paxoskv returns can be entered only once, and not be pickled: "
        "call that function again"
    )
    _used = False

    def _use(self) -> None:
        if self._used:
            raise RuntimeError(self._advice)
        self._used = True
