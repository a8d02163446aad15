"""From the text of a URL to all that the page shows.

The text is ``lesson=write&X=tea&Y=coffee&moves=write-X.XA``, or has ``broken=promise`` instead of a
lesson. ``repaired=promise`` asks for a comparison with the same moves under that broken rule. Each
part is optional.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypeAlias
from urllib.parse import parse_qsl

from paxoskv.errors import ProtocolError
from paxoskv.paxos.messages import FAST, Accept, Ballot, Prepare, Promise, Proposal, Refusal, Vote
from paxoskv.paxos.operation import Backoff, Done

from . import sentences
from .compare import first_difference, follow
from .lessons import EXPLOITS, FREE_PLAY, LESSONS, UNLISTED, Lesson
from .network import ACCEPTORS, PROPOSERS, Message, Network, ProposerNode
from .rules import Broken

MAX_MOVES: Final = 500
"""The most moves in one URL. The longest lesson has about 60."""

MAX_VALUE_CHARACTERS: Final = 40
"""The longest value. It has to fit into a sentence."""

Json: TypeAlias = dict[str, Any]


class SituationError(ValueError):
    """The text describes no situation. The message is for the learner."""


class _Situation(NamedTuple):
    lesson: Lesson
    broken: Broken
    values: dict[str, str]
    moves: list[str]
    repaired: Broken


def view(text: str) -> Json:
    """Replay the situation that a URL describes, and return what the page shows.

    Raises:
        SituationError: the text is malformed, is past a limit, or has an impossible move.
    """
    situation = _parse(text)
    network = Network(situation.values, situation.broken)
    for number, move in enumerate(situation.moves, 1):
        if not network.play(move):
            raise SituationError(f"Move {number}, {_quoted(move)}, is not possible at that point.")
    names = {message: name for name, message in network.in_flight().items()}
    return {
        "lessons": {name: each.title for name, each in LESSONS.items()},
        "rules": {name: each.title for name, each in EXPLOITS.items()},
        "values": situation.values,
        "moves": situation.moves,
        "possible": network.possible(),
        "automatic": _automatic(network),
        "guide": _guide(situation, network),
        "verdict": _verdict(network),
        "chosen": [{"step": at, **_value(each)} for each, at in network.chosen.items()],
        "down": sorted(network.down),
        "proposers": {name: _proposer(each, network) for name, each in network.clients.items()},
        "acceptors": {
            name: {"promise": _promise(each.promised), "vote": each.voted and _vote(each.voted)}
            for name, each in network.registers.items()
        },
        "steps": [step._asdict() for step in network.steps],
        "messages": [_message(each, names.get(each)) for each in network.messages],
    }


def _parse(text: str) -> _Situation:
    try:
        fields = dict(parse_qsl(text, strict_parsing=True, errors="strict"))
    except ValueError:
        raise SituationError("This address is damaged; was it copied whole?") from None
    if unknown := fields.keys() - {"lesson", "broken", "repaired", "moves", *PROPOSERS}:
        raise SituationError(f"This address has the unknown part {_quoted(min(unknown))}.")
    if "lesson" in fields and "broken" in fields:
        raise SituationError("An address may name a lesson or a broken rule, but not both.")
    lessons = LESSONS | UNLISTED
    for key in "lesson", "broken", "repaired":
        what, known = ("lesson", lessons) if key == "lesson" else ("rule", EXPLOITS)
        if key in fields and fields[key] not in known:
            raise SituationError(f"There is no {what} {_quoted(fields[key])}; choose one above.")
    broken = Broken(fields.get("broken", ""))
    lesson = EXPLOITS.get(broken) or lessons.get(fields.get("lesson", ""), FREE_PLAY)
    values = {k: fields.get(k, usual) for k, usual in zip(PROPOSERS, lesson.values, strict=True)}
    if any(len(each) > MAX_VALUE_CHARACTERS or not each.isprintable() for each in values.values()):
        raise SituationError(f"A value may have up to {MAX_VALUE_CHARACTERS} printable characters.")
    if len({*values.values()}) == 1:
        raise SituationError("Give X and Y different values, so that you can tell them apart.")
    moves = fields["moves"].split(".") if "moves" in fields else []
    if len(moves) > MAX_MOVES:
        raise SituationError(
            f"The playground replays up to {MAX_MOVES} moves. Undo, or start over."
        )
    return _Situation(lesson, broken, values, moves, Broken(fields.get("repaired", "")))


def _quoted(text: str) -> str:
    return f"“{text[:20]}…”" if len(text) > 20 else f"“{text}”"


def _guide(situation: _Situation, network: Network) -> Json:
    """Return the lesson's text, and the moves that lead on from here."""
    lesson, broken, values, moves, repaired = situation
    path = follow(lesson, moves, values, broken)
    on_path = path.followed == len(moves)
    if on_path:
        text = [*lesson.texts.values()][path.part]
    elif len(network.chosen) > 1:
        text = "You did it. Now see what the same moves do when the rule holds."
    elif broken or not lesson.moves:
        text = lesson.texts[0]
    else:
        text = "You have left the lesson's path. Explore as you like; “Back” returns to it."
    text = text.format(**{name: f"“{value}”" for name, value in values.items()})
    differs = None
    if repaired and not broken and (difference := first_difference(moves, values, repaired)):
        differs, sentence = difference
        text = (
            f"At most one value is chosen now. Move {differs + 1}, marked below, is the first that "
            f"differs. With the rule broken, it was: {sentence}"
        )
    is_scripted = moves == lesson.moves[: len(moves)]
    is_finished = on_path and len(moves) == len(lesson.moves)
    intact = Network(values)
    return {
        "title": lesson.title,
        "text": text,
        "schedule": path.schedule,
        "ends": path.ends,
        "followed": path.followed,
        "part": path.part,
        "parts": len(lesson.texts) - 1,
        "hidden": [k for k, at in lesson.entrances.items() if is_scripted and len(moves) < at],
        "onward": _onward(lesson) if is_finished else None,
        "intact": [*filter(intact.play, moves)] if len(network.chosen) > 1 else None,
        "differs": differs,
    }


def _onward(lesson: Lesson) -> Json | None:
    """Return what the page offers at the end of a lesson: a label, and the text of a URL."""
    titles = [FREE_PLAY.title, *(each.title for each in LESSONS.values())]
    if lesson.title not in titles:
        return None
    if lesson.title == titles[-1]:
        return {"label": "Now break a rule", "fragment": f"broken={next(iter(EXPLOITS))}"}
    name = [*LESSONS][titles.index(lesson.title)]
    label = "Learn Paxos first" if lesson is FREE_PLAY else f"Next lesson: {LESSONS[name].title}"
    return {"label": label, "fragment": f"lesson={name}"}


def _automatic(network: Network) -> list[str]:
    """Return the moves that automatic play picks from at random.

    Automatic play never drops a message, and times a proposer out only if nothing else can happen.
    """
    clients = network.clients.items()
    starts = [f"write-{k}" for k, each in clients if not each.proposer and k not in network.down]
    timeouts = [f"timeout-{name}" for name, client in clients if client.request]
    restarts = [f"restart-{name}" for name in ACCEPTORS if name in network.down and timeouts]
    return [*network.in_flight(), *starts] or restarts or timeouts


def _verdict(network: Network) -> tuple[str, str]:
    """Say what is chosen, and who knows it."""
    values = [sentences.value(each) for each in network.chosen]
    if not values:
        return "Nothing is chosen yet", ""
    if len(values) > 1:
        return "Two values are chosen", " and ".join(values)
    (chosen,) = network.chosen
    knowing = [name for name, client in network.clients.items() if client.outcome == Done(chosen)]
    if knowing:
        who = f"{' and '.join(knowing)} {'know' if len(knowing) > 1 else 'knows'} it"
    elif earlier := [name for name in PROPOSERS if (name, chosen) in network.learned]:
        who = f"{' and '.join(earlier)} learned it earlier"
    else:
        who = "but nobody knows it yet"
    return f"{values[0]} is chosen", who


def _proposer(client: ProposerNode, network: Network) -> Json:
    match client.outcome:
        case Prepare() | Accept() as request:
            progress = sentences.progress(request, client.replies, network.quorums)
            status = f"ballot {sentences.ballot(request.ballot)}: {progress}"
        case Backoff():
            status = "waiting to retry"
        case Done(Proposal() as chosen):
            status = f"learned {sentences.value(chosen)}"
        case Done():
            status = "read nothing"
        case ProtocolError():
            status = "stopped with an error"
        case _:
            status = "idle"
    reads = client.proposer is not None and client.proposer.own is None
    return {"status": status, "reads": reads}


def _message(message: Message, name: str | None) -> Json:
    request, reply = message.request, message.reply
    detail = sentences.value(request.proposal) if isinstance(request, Accept) else ""
    if isinstance(reply, Promise | Refusal):
        detail = f"voted {sentences.vote(reply.voted)}" if reply.voted else "has not voted"
    if isinstance(reply, Refusal) and reply.promised > request.ballot:
        detail = f"promised {sentences.ballot(reply.promised)}, {detail}"
    return {
        "name": name,
        "sender": message.sender,
        "receiver": message.receiver,
        "proposer": message.sender if reply is None else message.receiver,
        "kind": sentences.kind(request, reply),
        "ballot": sentences.ballot(request.ballot),
        "detail": detail,
        "proposal": _value(request.proposal) if isinstance(request, Accept) else None,
        "reported": _vote(reply.voted) if isinstance(reply, Promise) and reply.voted else None,
        "sent": message.sent,
        "arrived": message.arrived,
    }


def _value(proposal: Proposal) -> Json:
    return {"value": sentences.value(proposal), "owner": proposal.id.proposer.decode()}


def _vote(vote: Vote) -> Json:
    return {"ballot": sentences.ballot(vote.ballot), **_value(vote.proposal)}


def _promise(promised: Ballot) -> Json | None:
    if promised == FAST:
        return None
    return {"ballot": sentences.ballot(promised), "owner": promised.proposer.decode()}
