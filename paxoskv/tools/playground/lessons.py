"""The lessons, and for each broken rule a schedule that gets two values chosen.

Each part of a lesson is one click. It adds one idea, and has at most seven moves, so that the log
can show them all. Teachers keep links to lessons: texts may change, but names and values may not.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from .network import ACCEPTORS
from .rules import Broken


class Lesson:
    """A schedule in parts, each with a text that is shown once its moves are made.

    Args:
        title: its name in the menu.
        script: an introduction, and then for each part a line of moves after ``>``, and its text.
            ``X/AB`` stands for a round trip of X to A and B, whose message to C is dropped.
            ``{X}`` and ``{Y}`` stand for the two values.
        values: what X and Y want to write, unless the learner types other values.
        entrances: nodes that are hidden at first, each with the number of moves that reveals it.

    Attributes:
        moves: the whole schedule.
        texts: the texts, by the number of moves after which they are shown.
    """

    def __init__(
        self,
        title: str,
        script: str,
        values: tuple[str, str] = ("tea", "coffee"),
        entrances: Mapping[str, int] | None = None,
    ) -> None:
        self.title = title
        self.values = values
        self.entrances = entrances or {}
        self.moves: list[str] = []
        self.texts: dict[int, str] = {}
        for part in script.split(">"):
            moves, _, text = part.partition("\n")
            self.moves += re.sub(r"(\w)/(\w+)", _round_trip, moves).split()
            self.texts[len(self.moves)] = " ".join(text.split())


def _round_trip(match: re.Match[str]) -> str:
    proposer, acceptors = match.groups()
    requests = [("" if each in acceptors else "drop-") + proposer + each for each in ACCEPTORS]
    return " ".join([*requests, *(each + proposer for each in acceptors)])


FREE_PLAY: Final = Lesson(
    "Free play",
    """
    You are the network. Press “Write” on X or Y, and then deliver, drop or duplicate the messages
    in any order. Whatever you do, at most one value will be chosen.
    """,
)

INTACT: Final = Lesson(
    "All rules intact",
    """
    The same moves, as far as they are still possible, now choose at most one value. Read the
    diagram, or undo, to find the move at which the rule has made the difference.
    """,
)

_CONFLICT: Final = """
    X wants to write {X}, and Y wants {Y}. X reaches only A and B, and Y only B and C. The command
    “paxoskv demo” prints the same conflict.
    > write-X X/AB
    X is first. A and B promise its ballot 1X, and X asks for votes.
    > write-Y Y/BC
    Before that request arrives, B and C promise ballot 1Y. It is higher than 1X: the names break
    the tie.
    > X/AB
    A votes for {X}, but B keeps its promise to Y, and refuses. One vote is not a quorum, so nothing
    is chosen yet.
    > Y/BC
    Y is unopposed. B and C vote for {Y}, which is chosen. X does not know that it has lost.
    > timeout-X X/AB
    X retries. A reports {X} at 1X, and B reports {Y} at 1Y. The highest ballot counts, so X must
    propose {Y}, not its own {X}.
    > X/AB
    Both proposers agree on {Y}. Any two quorums share an acceptor, so X could not miss what was
    chosen.
    """

LESSONS: Final = {
    "why": Lesson(
        "Why Paxos?",
        """
        X is a proposer: a client that wants to store the value {X}. A is an acceptor: a server that
        has to settle on one value for good. Press “Next”.
        > fast-X
        X sends an Accept: a request to vote for {X}. (Ignore the 0 for now.) Time runs from left to
        right, and a dashed arrow is a message that is still in flight.
        > XA
        A votes for the first value that reaches it, and will refuse any other. With a single
        acceptor, that would settle the matter.
        > AX
        But a single server can fail, so there are three acceptors. Try a simple vote: if B and C
        also vote for {X}, then it is chosen, which means that it is final.
        > fast-Y YC CY
        A second proposer, Y, wants to store {Y}. Its Accept reaches C first, so C votes for {Y}.
        > XC CX YA AY crash-B XB YB
        A and C refuse to vote twice, and B crashes. With one vote each, neither value has even a
        majority. The simple vote is stuck.
        > restart-B
        B is back, but we cannot count on such luck. Acceptors must be able to vote again, in
        numbered rounds called ballots. The simple vote was ballot 0. In later ballots, two votes of
        three are enough: a quorum.
        > timeout-X
        A new ballot must not overturn a value that is already chosen. So X first sends a Prepare,
        which asks: how have you voted so far? The ballot's name, 1X, is a number and a proposer.
        > XA XB drop-XC
        Each reply reports the acceptor's latest vote: A has voted for {X}, and B has not voted.
        Such a reply is called a Promise; you will soon see why.
        > AX BX XA drop-XC
        The simple vote needed all three acceptors, and B has not voted, so nothing is chosen. X
        sends an Accept for {X}, and A votes for it. The Accept to B is delayed.
        > timeout-Y Y/BC
        Meanwhile, Y prepares ballot 1Y. It is higher than 1X, because names break a tie. Neither B
        nor C reports a vote for {X}, so Y sends an Accept for {Y}.
        > AX
        Here is the danger: X's old Accept is still on its way to B. If B voted for it now, {X}
        would be chosen. Y relies on B's earlier report, and would get {Y} chosen too.
        > XB BX
        That is why a report comes with a promise: to refuse all lower ballots. B has promised 1Y,
        so it refuses 1X, and its report to Y stays true.
        > Y/BC
        B and C vote for {Y} at ballot 1Y. They are a quorum, so {Y} is chosen.
        > timeout-X X/AB
        X tries again, and now B reports its vote for {Y}. A proposer must adopt the reported vote
        with the highest ballot, so X gives up its own value, and proposes {Y}.
        > X/AB
        Both proposers agree. That is Paxos: a Prepare collects promises and earlier votes from a
        quorum (phase 1), and an Accept collects new votes from a quorum (phase 2).
        """,
        entrances={"B": 3, "C": 3, "Y": 4},
    ),
    "write": Lesson(
        "One write",
        """
        Three acceptors must agree on one value for good. Any two of them are a quorum. Watch
        proposer X write {X}: press “Next”, or make each move yourself with the ringed button.
        > write-X XA XB XC
        Phase 1: X picks ballot 1X, and each acceptor promises to refuse all lower ballots.
        > AX BX CX
        Two promises are a quorum. Neither reports a vote, so X is free to propose its own value.
        Phase 2: X asks for votes.
        > XA XB
        A quorum has voted for {X} at one ballot, so {X} is chosen. No acceptor and no proposer
        knows that yet.
        > XC AX BX CX
        The votes reach X, and now it knows. The write took two round trips, and never had to wait
        for the third acceptor.
        """,
    ),
    "two-writers": Lesson("A conflict", _CONFLICT),
    "reader": Lesson(
        "A dead writer",
        """
        A writer may die at any moment. What should a reader do if it finds half a write?
        > write-X X/AB
        X has its promises, and asks for votes for {X}.
        > drop-XA XB drop-XC crash-X BX
        Only B gets the request, and X dies. One vote is not a quorum, so nothing is chosen.
        > read-Y Y/BC
        Y reads, and hears from B and C. If A has voted too, {X} is chosen; if not, it is not. Y
        cannot tell, so it proposes {X} itself.
        > Y/BC
        The reader has finished the dead writer's write. Only now may it return {X}, because every
        later reader will find that too.
        """,
    ),
    "livelock": Lesson(
        "Livelock",
        """
        Paxos never chooses two values, but it may take forever to choose one. Watch two proposers
        that retry without waiting.
        > write-X X/AB
        X finishes phase 1 with A and B, and asks for votes.
        > write-Y Y/BC
        Y does the same with B and C. B is in both quorums, and its latest promise is to Y.
        > X/AB
        So B refuses X's Accept.
        > timeout-X X/AB
        X retries at once with ballot 2X. Now B's latest promise is to X.
        > Y/BC
        So B refuses Y's Accept.
        > timeout-Y Y/BC
        Y retries at once with ballot 3Y, and B's latest promise is to Y again.
        > X/AB
        And B refuses X again. This could go on forever: a livelock. The cure is to back off for a
        random time, whose limit doubles with each failure.
        > Y/BC
        This time X waits. One quiet round trip is all that Y needs, and {Y} is chosen.
        > timeout-X X/BC
        X's backoff ends. Both promises report {Y} at 3Y, so X learns the result in phase 1.
        """,
    ),
    "fast": Lesson(
        "The fast path",
        """
        All proposers share ballot 0, which needs no phase 1. A write then takes one round trip, but
        needs a fast quorum: all three votes.
        > fast-X fast-Y XA XB YC
        X and Y try it at the same time. A and B vote for {X}, and C for {Y}. A majority is not
        enough at ballot 0, so nothing is chosen.
        > XC YB YA
        No acceptor votes twice at one ballot, so each proposer is refused by somebody: a collision.
        > AX BX CX CY BY AY
        The replies arrive. X has the most votes, and may go on at once. Y backs off.
        > timeout-X X/AB
        X falls back to phase 1. A and B both report {X} at ballot 0, so that is the only value that
        it may propose.
        > X/AB
        At ballot 1X, two votes are enough, and {X} is chosen. With the collision, the write took
        three round trips.
        > timeout-Y Y/AB
        Y's backoff ends, and it learns from the promises that {X} is chosen.
        """,
    ),
}

UNLISTED: Final = {
    "intact": INTACT,
    "conflict": Lesson("A conflict", _CONFLICT, values=("6", "7")),
}
"""Lessons that a URL may name, but that the menu does not offer."""

EXPLOITS: Final = {
    Broken.MEMORY: Lesson(
        "An acceptor forgets on a crash",
        """
        Acceptors now keep their promise and their vote in memory only. Can you get two values
        chosen?
        > write-X X/AB
        X has its promises, and asks for votes for {X}.
        > X/AB
        A and B vote for {X}, so it is chosen.
        > crash-B restart-B
        B crashes, and comes back as if it had never voted.
        > write-Y Y/BC
        Y asks B and C. Only B could have reported {X}, so Y believes that it may propose {Y}.
        > Y/BC
        Now {Y} is chosen too. That is why an acceptor syncs its promise and its vote to disk before
        it replies.
        """,
    ),
    Broken.PROMISE: Lesson(
        "An acceptor ignores its promise",
        """
        Acceptors now vote at any ballot, even below the one that they have promised. Can you get
        two values chosen?
        > write-X X/AB
        X has its promises, and asks for votes for {X}. The network holds that request back.
        > write-Y Y/BC
        Y finds no vote. It relies on B's promise that no lower ballot can succeed any more.
        > Y/BC
        B and C vote for {Y}, so it is chosen.
        > X/AB
        X's old request arrives, and B votes for it: {X} is chosen too. Without the promise, B's
        report that it had no vote was worthless to Y.
        """,
    ),
    Broken.VOTES: Lesson(
        "A proposer ignores reported votes",
        """
        Proposers now propose their own value, whatever votes the promises report. Can you get two
        values chosen?
        > write-X X/AB
        X has its promises, and asks for votes for {X}.
        > X/AB
        A and B vote for {X}, so it is chosen.
        > write-Y Y/BC
        B reports its vote for {X}, but Y proposes {Y} all the same.
        > Y/BC
        Acceptors check ballots, not values, so {Y} is chosen too. That is why a proposer must adopt
        the highest reported vote.
        """,
    ),
    Broken.OVERLAP: Lesson(
        "Quorums do not overlap",
        """
        A single acceptor now counts as a quorum. Can you get two values chosen?
        > write-X X/A
        A's promise alone ends phase 1.
        > X/A
        A's vote alone ends phase 2, and {X} is chosen.
        > write-Y Y/C
        Y asks C, which has never heard of X.
        > Y/C
        Now {Y} is chosen too. Only an acceptor that is in both quorums can tell one proposer about
        the other, and two majorities always share one.
        """,
    ),
    Broken.FAST_QUORUM: Lesson(
        "A majority counts as a fast quorum",
        """
        Two votes at ballot 0 now choose a value, instead of three. Can you get two values chosen?
        Begin with fast writes.
        > fast-X X/AB
        A and B vote for {X} at ballot 0, and that now counts as chosen.
        > fast-Y Y/C
        C votes for {Y} at the same ballot.
        > timeout-Y Y/BC
        In phase 1, B reports {X} and C reports {Y}. Either may be chosen, depending on A, which
        does not answer. Y has to guess.
        > Y/BC
        Y guessed wrong, and {Y} is chosen too. With a fast quorum of three, those two reports
        would have proved that ballot 0 chose nothing.
        """,
    ),
}
