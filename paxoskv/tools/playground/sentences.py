"""The sentence that explains a move. These functions describe what happened, and decide nothing."""

from __future__ import annotations

from collections.abc import Mapping

from paxoskv.paxos.acceptor import BLANK, Register
from paxoskv.paxos.messages import (
    FAST,
    Accept,
    Ballot,
    Prepare,
    Promise,
    Proposal,
    Refusal,
    Reply,
    Vote,
)
from paxoskv.paxos.operation import Backoff, Done, Outcome
from paxoskv.paxos.proposer import Decision
from paxoskv.paxos.quorums import Quorums

from .rules import Broken


def ballot(of: Ballot) -> str:
    """Return a ballot as ``0`` or ``2X``."""
    return f"{of.n}{of.proposer.decode()}"


def value(of: Proposal) -> str:
    """Return the value of a proposal in quotation marks."""
    return f"“{(of.value or b'').decode()}”"


def vote(cast: Vote) -> str:
    """Return the value and the ballot of a vote."""
    return f"{value(cast.proposal)} at {ballot(cast.ballot)}"


def kind(request: Prepare | Accept, reply: Reply | None) -> str:
    """Return what a request, or the reply to it, is called."""
    if reply is None:
        return type(request).__name__
    return type(reply).__name__ if isinstance(reply, Promise | Refusal) else "Vote"


def title(sender: str, request: Prepare | Accept, reply: Reply | None) -> str:
    """Return the name of a message in a sentence."""
    return f"{sender}'s {kind(request, reply)} {ballot(request.ballot)}"


def began(name: str, verb: str, own: Proposal, request: Prepare | Accept) -> str:
    """Explain the start of an attempt. ``verb`` is that of the move, or ``retry``."""
    if verb == "fast":
        return f"{name} goes straight to a vote, and sends an Accept for {value(own)} at ballot 0."
    why = {
        "write": f"wants to write {value(own)}",
        "read": "wants to read",
        "timeout": "times out",
        "retry": "retries",
    }[verb]
    return f"{name} {why}, and asks all acceptors to promise ballot {ballot(request.ballot)}."


def crashed(name: str, is_proposer: bool, broken: Broken) -> str:
    """Explain a crash."""
    if is_proposer:
        return f"{name} crashes and forgets its attempt, but what it has sent may still arrive."
    if broken is Broken.MEMORY:
        return f"{name} crashes, and forgets whatever it has promised and voted for."
    return f"{name} crashes, but whatever it has promised and voted for is safe on its disk."


def restarted(name: str, register: Register | None) -> str:
    """Explain the restart of an acceptor, or of a proposer, which has no register."""
    if register is None:
        return f"{name} restarts, and will never use one of its old ballots again."
    if register == BLANK:
        return f"{name} restarts with no promise and no vote."
    voted = f"its vote for {vote(register.voted)}" if register.voted else "no vote"
    if register.promised == FAST:
        return f"{name} restarts with no promise, and with {voted}."
    return f"{name} restarts with its promise of ballot {ballot(register.promised)} and {voted}."


def answered(
    name: str, before: Register, request: Prepare | Accept, reply: Reply, chooses: bool
) -> str:
    """Explain an acceptor's reply. ``chooses``: the reply is the vote that gets a value chosen."""
    asked, promised = ballot(request.ballot), ballot(before.promised)
    too_low = request.ballot < before.promised
    if isinstance(reply, Refusal):
        voted, proposal = before.voted, request.proposal if isinstance(request, Accept) else None
        if voted and voted.ballot == request.ballot and proposal not in (None, voted.proposal):
            return f"{name} refuses, because it has voted for {vote(voted)} already."
        return f"{name} refuses ballot {asked}, because it has promised the higher {promised}."
    if isinstance(request, Prepare):
        report = f"its vote for {vote(before.voted)}" if before.voted else "that it has no vote"
        return f"{name} promises to refuse all ballots below {asked}, and reports {report}."
    why = f", although it has promised {promised}" if too_low else ""
    result = f"; now {value(request.proposal)} is chosen" if chooses else ""
    return f"{name} votes for {value(request.proposal)} at ballot {asked}{why}{result}."


def progress(request: Prepare | Accept, replies: Mapping[str, Reply], quorums: Quorums) -> str:
    """Return how far a proposer is with a request, such as ``1 of 2 votes``."""
    granted = sum(not isinstance(reply, Refusal) for reply in replies.values())
    needed = quorums.fast_quorum if request.ballot == FAST else quorums.quorum
    noun = "promise" if isinstance(request, Prepare) else "vote"
    return f"{granted} of {needed} {noun}{'s' if needed > 1 else ''}"


def received(
    name: str,
    request: Prepare | Accept,
    replies: Mapping[str, Reply],
    outcome: Outcome[Decision] | None,
    broken: Broken,
    quorums: Quorums,
) -> str:
    """Explain what a proposer does after the last of these replies."""
    sender, last = [*replies.items()][-1]
    got = f"{name} gets {sender}'s {kind(request, last)}"
    refused = any(isinstance(reply, Refusal) for reply in replies.values())
    so_far = progress(request, replies, quorums)
    match outcome:
        case None if len(replies) == quorums.n:
            return f"{got}; all have replied, and with only {so_far}, it has to retry."
        case None if isinstance(last, Refusal):
            return f"{got}, and keeps waiting."
        case None:
            return f"{got}, and has {so_far}."
        case Backoff() if not refused:
            return f"{got}, but ballot 0 needs {quorums.fast_quorum} votes, so it waits for more."
        case Backoff(_, 0):
            return f"{got}, so it has no fast quorum; with the most votes, it may retry at once."
        case Backoff() if request.ballot == FAST:
            return f"{got}, and has only {so_far}, so it backs off: it waits before it retries."
        case Backoff():  # the learner decides whether it waits, so the sentence does not say
            why = "" if isinstance(last, Refusal) else " after a refusal"
            return f"{got}{why}, and has only {so_far}, so it may retry with a higher ballot."
        case Done(Proposal() as chosen):
            quorum = "fast quorum" if request.ballot == FAST and not refused else "quorum"
            seen = f"a {quorum} has voted for {value(chosen)} at one ballot"
            return f"{got}, sees that {seen}, and is done."
    proposal = outcome.proposal if isinstance(outcome, Accept) else None
    return f"{name} has a quorum of promises, {_choice(proposal, replies, broken, quorums)}."


def _choice(
    proposal: Proposal | None, replies: Mapping[str, Reply], broken: Broken, quorums: Quorums
) -> str:
    """Explain what is proposed after a quorum of promises (rule R4); None: a read ends."""
    promises = {k.encode(): each.voted for k, each in replies.items() if isinstance(each, Promise)}
    votes = [each for each in promises.values() if each is not None]
    free = f"is free to propose {value(proposal)}" if proposal else "reads nothing"
    if not votes:
        return f"and none reports a vote, so it {free}"
    highest = max(votes, key=lambda each: each.ballot)
    reckless = f"proposes {value(proposal)}" if proposal else "reads nothing"
    if broken is Broken.VOTES:
        return f"ignores the reported vote for {vote(highest)}, and {reckless}"
    if required := quorums.choose(promises):
        return f"whose highest vote is for {vote(highest)}, so it must propose {value(required)}"
    if broken is Broken.FAST_QUORUM:
        return f"cannot tell which value ballot 0 may have chosen, guesses, and {reckless}"
    return f"which show that ballot 0 cannot choose any value, so it {free}"
