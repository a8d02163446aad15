"""The proposer that asks what has become of a write, once the key has a later version (rule R11).

Proposing the write again would decide its version. But the key may have skipped that version, and
the write would then succeed without ever having been the latest.
"""

from __future__ import annotations

from .operation import Done, Outcome
from .proposer import Decision, Proposer


class Inquirer(Proposer):
    """A :class:`~.proposer.Proposer` that finishes what rule R4 requires, and proposes no more.

    Unlike a reader, it stops the Accepts that are still on their way, and asks a whole quorum for
    the winner of a dropped version.
    """

    def _on_free_choice(self) -> Outcome[Decision] | None:
        return Done(None)
