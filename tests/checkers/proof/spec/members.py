"""Stage 3: changes of the members (R13).

Each list of members has an *era*, with ballots of its own, and its own ballot 0. Majorities of
different eras need not overlap, so the new members alone could overlook a chosen value. An era
therefore begins with a *joint* epoch, in which phase 1 also needs a majority of the old members.
Its *stable* epoch follows after the *handover*, which ends in one of two ways for a version:

- A majority of the new members knows what is chosen. They never vote again, so nothing else can be
  chosen in this era.
- A majority of the old members shows that nothing is chosen in their era, and nothing will be.

After that, the votes of earlier eras are *void*: no promise reports them.

Here, a value is chosen in a joint epoch as soon as a majority of the new members has voted for it.
The code also waits for a majority of the old ones, so the theorem covers whatever it calls chosen.
"""

from __future__ import annotations

from tests.checkers.proof.logic import (
    GROUP,
    NODE,
    Action,
    Effect,
    N,
    Term,
    all_of,
    and_,
    any_of,
    constant,
    forall,
    has,
    implies,
    is_ordered,
    not_,
    or_,
    some_group,
    state,
    variables,
)

from .fast import FastPaxos, fast
from .plain import (
    BALLOT,
    B,
    C,
    F,
    G,
    Q,
    V,
    W,
    b,
    n,
    promised,
    q,
    refuses,
    remembers,
    reported,
    voted,
)

ERA = "Era"
d, e, D, E, H = variables(ERA, "d e D E H")

first = constant("first", result=ERA)()
follows = constant("follows", ERA, ERA)  # directly
era = constant("era", BALLOT, result=ERA)
joint = constant("joint", BALLOT)  # the ballot is used in the joint epoch of its era
majority_of = constant("majority_of", GROUP, ERA)  # the group may have other acceptors too
fast_quorum_of = constant("fast_quorum_of", GROUP, ERA)

retired = state("retired", NODE)  # on disk: it knows what is chosen, or has dropped the version
settled = state("settled", BALLOT)  # phase 1 has found nothing that may be chosen
stable = state("stable", ERA)  # its joint epoch has ended


def in_earlier_epoch(ballot: Term, other: Term) -> Term:
    in_same_era = and_(era(ballot) == era(other), joint(ballot), not_(joint(other)))
    return or_(era(ballot) < era(other), in_same_era)


def after_handover(ballot: Term, of: Term) -> Term:
    """The ballot belongs to the stable epoch of this era, or to a later epoch."""
    return or_(of < era(ballot), and_(of == era(ballot), not_(joint(ballot))))


def epoch_has_begun(ballot: Term) -> Term:
    return forall([D], implies(after_handover(ballot, D), stable(D)))


class Reconfiguration(FastPaxos):
    """Paxos with ballot 0 and joint consensus: the protocol of paxoskv."""

    name = "changes of the members"

    def is_majority(self, group: Term, ballot: Term) -> Term:
        return majority_of(group, era(ballot))

    def is_fast_quorum(self, group: Term, ballot: Term) -> Term:
        return fast_quorum_of(group, era(ballot))

    def assumptions(self) -> dict[str, Term]:
        """Those of stage 2 now hold within each era. Nothing is assumed about two lists."""
        return {
            "ballots are ordered": is_ordered(BALLOT),
            "eras are ordered": and_(is_ordered(ERA), forall([E], not_(first > E))),
            "no era is skipped": forall(
                [D, E, H], implies(follows(E, D), and_(D < E, not_(and_(D < H, H < E))))
            ),
            "later eras have higher ballots": forall([B, C], implies(era(B) < era(C), B < C)),
            "ballot 0 is the lowest": forall(
                [B, C], implies(and_(fast(B), era(B) == era(C)), not_(C < B))
            ),
            "a joint epoch has no fast path": forall([B], not_(and_(fast(B), joint(B)))),
            "two majorities overlap": forall(
                [Q, G, E], implies(and_(majority_of(Q, E), majority_of(G, E)), any_of(Q, has(G, N)))
            ),
            "a fast quorum is a majority": forall(
                [F, E], implies(fast_quorum_of(F, E), majority_of(F, E))
            ),
            "a majority and two fast quorums overlap": forall(
                [Q, F, G, E],
                implies(
                    and_(majority_of(Q, E), fast_quorum_of(F, E), fast_quorum_of(G, E)),
                    any_of(Q, and_(has(F, N), has(G, N))),
                ),
            ),
        }

    # --- The protocol ------------------------------------------------------------------

    def initially(self) -> list[Effect]:
        return [Effect(stable(first))]

    def actions(self) -> dict[str, Action]:
        actions = super().actions()
        for verb in "promise", "vote":
            actions[verb].rules["the epoch has begun"] = epoch_has_begun(b)
        actions["enter"] = Action(  # R13, part 1
            "{n} enters the joint epoch of era {e}",
            rules={},
            effects=[Effect(refuses(n, C), where=era(C) < e)],
        )
        actions["retire"] = Action(  # R8, R9. Agreement does not depend on when it may do so
            "{n} retires: it never promises or votes again",
            rules={},
            effects=[Effect(retired(n)), Effect(refuses(n, C))],
        )
        actions["settle"] = Action(  # phase 1 by a client that has no proposal
            "the promises of {q} show that nothing can be chosen below {b}",
            rules={
                **self.phase_1(),
                "nothing may be chosen": forall([W], not_(self.may_be_chosen(W))),
            },
            effects=[Effect(settled(b))],
        )
        is_next = and_(follows(e, d), stable(d), not_(stable(e)))
        actions["hand_over"] = Action(  # R13, part 4
            "era {e} becomes stable, after a handover to {q}",
            rules={
                "eras become stable in order": is_next,
                "a new majority has retired": and_(majority_of(q, e), all_of(q, retired(N))),
            },
            effects=[Effect(stable(e))],
        )
        is_old_vote = and_(remembers(N, C, W), era(C) == d)
        actions["hand_over_nothing"] = Action(
            "era {e} becomes stable, because {q} have nothing to hand over",
            rules={
                "eras become stable in order": is_next,
                "an old majority is asked": majority_of(q, d),
                "they have entered": all_of(q, forall([C], implies(era(C) < e, refuses(N, C)))),
                "none of them has retired": all_of(q, not_(retired(N))),
                "their votes are settled": all_of(
                    q, forall([C, W], implies(is_old_vote, and_(settled(b), b > C)))
                ),
            },
            effects=[Effect(stable(e))],
        )
        return actions

    def phase_1(self) -> dict[str, Term]:
        return super().phase_1() | {  # R13, part 3
            "in a joint epoch, also an old majority": implies(
                joint(b), and_(follows(era(b), d), majority_of(q, d))
            ),
        }

    def supersedes(self, ballot: Term, other: Term) -> Term:
        """An acceptor also refuses all ballots of the epochs that it has left (R13, part 1)."""
        return or_(other < ballot, in_earlier_epoch(other, ballot))

    def reports(self, ballot: Term, other: Term) -> Term:
        """Votes of the previous era count in the joint epoch, and are void later (R13, part 5)."""
        of_previous_era = and_(joint(ballot), follows(era(ballot), era(other)))
        return and_(other < ballot, or_(era(other) == era(ballot), of_previous_era))

    # --- Why the theorem still holds ---------------------------------------------------

    def invariants(self) -> dict[str, Term]:
        """The last one says why it is safe to ignore void votes."""
        answered = or_(promised(N, B), voted(N, B, V))
        inherits_nothing = forall([C, W], implies(era(C) < E, self.has_no_chance(C, W)))
        is_silent = forall([B, V], implies(after_handover(B, E), not_(answered)))
        decides_nothing = some_group(G, majority_of(G, E), and_(retired(N), is_silent))
        return super().invariants() | {
            "a retired acceptor refuses all": forall([N, C], implies(retired(N), refuses(N, C))),
            "a promise reports no vote of a later epoch": forall(
                [N, B, C, V], implies(reported(N, B, C, V), not_(in_earlier_epoch(B, C)))
            ),
            "epochs begin in order": and_(
                forall([N, B, V], implies(answered, epoch_has_begun(B))),
                forall([D, E], implies(and_(stable(E), D < E), stable(D))),
            ),
            "below a settled ballot, no value has a chance": forall(
                [B, C, W], implies(and_(settled(B), C < B), self.has_no_chance(C, W))
            ),
            "a stable era inherits nothing, or can decide nothing": forall(
                [E], implies(stable(E), or_(inherits_nothing, decides_nothing))
            ),
        }
