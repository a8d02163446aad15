"""Stage 2: the fast path (Lamport, *Fast Paxos*).

Nothing can be chosen below the lowest ballot, so a proposer may skip phase 1 there. All proposers
share that ballot 0. It can therefore have several proposals, which has three consequences:

- An acceptor must refuse a second proposal at the same ballot.
- A majority is not enough there. Suppose that B reports tea, C reports coffee, and A is down: A's
  vote could have made a majority for either. So ballot 0 needs a larger *fast quorum*.
- A single reported vote at ballot 0 no longer tells a proposer what may be chosen.
"""

from __future__ import annotations

from tests.checkers.proof.logic import (
    GROUP,
    Action,
    Effect,
    N,
    Term,
    and_,
    any_of,
    constant,
    forall,
    has,
    if_,
    implies,
    not_,
    some_group,
)

from .plain import (
    BALLOT,
    B,
    C,
    F,
    G,
    Paxos,
    Q,
    V,
    W,
    b,
    c,
    majority,
    n,
    proposed,
    q,
    remembers,
    reported,
    v,
    voted,
)

fast = constant("fast", BALLOT)  # it is ballot 0
fast_quorum = constant("fast_quorum", GROUP)


class FastPaxos(Paxos):
    """Paxos with ballot 0."""

    name = "the fast path"

    def decides(self, group: Term, ballot: Term) -> Term:
        return if_(fast(ballot), self.is_fast_quorum(group, ballot), super().decides(group, ballot))

    def is_fast_quorum(self, group: Term, ballot: Term) -> Term:
        return fast_quorum(group)

    def assumptions(self) -> dict[str, Term]:
        return super().assumptions() | {
            "ballot 0 is the lowest": forall([B, C], implies(fast(B), not_(C < B))),
            "a fast quorum is a majority": forall([F], implies(fast_quorum(F), majority(F))),
            "a majority and two fast quorums overlap": forall(
                [Q, F, G],
                implies(
                    and_(majority(Q), fast_quorum(F), fast_quorum(G)),
                    any_of(Q, and_(has(F, N), has(G, N))),
                ),
            ),
        }

    # --- The protocol ------------------------------------------------------------------

    def actions(self) -> dict[str, Action]:
        actions = super().actions()
        actions["propose_fast"] = Action(
            "{v} is proposed at {b}",
            rules={"only ballot 0 skips phase 1": fast(b)},
            effects=[Effect(proposed(b, v))],
        )
        actions["vote"].rules["one vote at a ballot"] = forall(
            [W], implies(remembers(n, b, W), v == W)
        )
        return actions

    def phase_1(self) -> dict[str, Term]:
        return super().phase_1() | {"ballot 0 has no phase 1": not_(fast(b))}

    def may_be_chosen(self, value: Term) -> Term:
        """At ballot 0: those that reported the value, and those outside q, have a fast quorum.

        Two values cannot both pass this test, because q and two fast quorums overlap.
        """
        may_have_voted = implies(has(q, N), reported(N, b, c, value))
        at_ballot_0 = some_group(F, self.is_fast_quorum(F, c), may_have_voted)
        return if_(fast(c), at_ballot_0, super().may_be_chosen(value))

    # --- Why the theorem still holds ---------------------------------------------------

    def invariants(self) -> dict[str, Term]:
        return super().invariants() | {
            "an acceptor votes once at a ballot": forall(
                [N, B, V, W], implies(and_(voted(N, B, V), voted(N, B, W)), V == W)
            ),
        }

    def prepared(self, ballot: Term, value: Term) -> Term:
        return and_(proposed(ballot, value), not_(fast(ballot)))
