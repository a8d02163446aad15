"""A client that settles each write whose outcome is unknown, as the library does its own.

It proposes the write again without a look-up. `KV.settle` is in `tests.paxos.setting`.
"""

from __future__ import annotations

from typing import Any

from paxoskv.paxos.messages import Compacted
from paxoskv.paxos.operation import Indeterminate, Latest
from paxoskv.paxos.proposer import Proposer
from paxoskv.paxos.round import BatchedCall
from tests.paxos.calls import Denied, Result, Set, User
from tests.paxos.setting import SettingClient


class Settling(User):
    """A ``settle``. It has the tag of its write, so its answer is judged as that write's result.

    True is the written version, and False is ``Denied``.
    """

    __slots__ = ()


class SettlingClient(SettingClient):
    """A client whose program settles once, at once."""

    def _end(self, user: User, result: Result) -> None:
        if isinstance(user, Settling) or not isinstance(result, Indeterminate):
            return super()._end(user, result)
        self._remove(user)
        writer = user.call.operation
        proposer = Proposer(writer.instance, writer.maybe, self.quorums, self._ballots)
        self._operate(call := BatchedCall(()), proposer)
        self.users.append(settling := Settling(Set(writer.instance.ver), user.tag))
        return self._wait_for(settling, call)

    def give_up(self, user: User) -> None:
        """End a call whose time is up. Even if a ``settle`` has sent nothing, its write has."""
        if isinstance(user, Settling):
            self._end(user, Indeterminate(None))
        else:
            super().give_up(user)

    def _found(self, call: BatchedCall, found: Any) -> None:
        user = self._user_of(call)
        if not isinstance(user, Settling):
            return super()._found(call, found)
        own = call.operation.own
        winner = found.winner if isinstance(found, Compacted) else found.id
        if winner is None:
            return self._end(user, Indeterminate(None))
        return self._end(user, Latest(user.wish.ver, own) if winner == own.id else Denied())
