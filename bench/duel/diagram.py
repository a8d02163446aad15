"""Draws a trace as a space-time diagram: a lane per proposer and acceptor, and time downwards."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Final, NamedTuple, TypeAlias

from paxoskv.paxos import messages
from paxoskv.paxos.ballots import MAX_RETRY_STEP
from paxoskv.paxos.messages import FAST, NO_TOP, Ballot, Proposal, Vote
from paxoskv.paxos.quorums import Quorums
from paxoskv.paxos.requests import CLIENT_PART
from paxoskv.wire.messages import AnyRequest, Forget, Standby, Turn, Watch

from . import table
from .svg import GREY, GRID, INK, PAPER, Picture, text_width
from .trace import DELAY_MS, Exchange, RoundEnd, Trace, is_round

_COLOURS: Final = ("#0b62c4", "#86198f", "#92600a", "#0e7490")
"""The colour of each proposer, and of its messages."""

_RED: Final = "#b91c1c"
_GREEN: Final = "#15803d"

_PROPOSER_WIDTH: Final = 250  # for its labels, on the outer side of its lane
_SPACING: Final = 170  # between the lanes of acceptors
_ROW: Final = 21  # the least distance between two labels on a lane
_DELAY_HEIGHT: Final = 17  # the least height of the shortest link's delay
_TOP: Final = 140

_REQUEST: Final[dict[str, object]] = {"stroke_width": 1.6}
_REPLY: Final[dict[str, object]] = {"stroke_width": 1.6, "stroke_dasharray": "6 3"}
_IGNORED: Final[dict[str, object]] = {**_REPLY, "opacity": 0.3}
_ASIDE: Final[dict[str, object]] = {"stroke_dasharray": "1.5 3", "opacity": 0.7}

_BENDS: Final = (0.0, 0.3, -0.3, 0.6, -0.6, 0.9, -0.9)
"""The shapes that an arrow may have, the preferred one first."""

_Point: TypeAlias = tuple[float, float]


class _Lane(NamedTuple):
    is_proposer: bool
    number: int


@dataclass
class _Event:
    """Something that happens on a lane, or with None on all lanes of acceptors."""

    time: float
    lane: _Lane | None
    label: str = ""
    colour: str = INK
    mark: str = ""
    y: float = 0.0

    @property
    def on_acceptors(self) -> bool:
        return self.lane is None or not self.lane.is_proposer

    @property
    def is_box(self) -> bool:
        """Whether its label is in a box on the lane. Those of proposers are beside it."""
        return self.on_acceptors and bool(self.label)

    @property
    def reach(self) -> float:
        """How far it extends to either side of its lane."""
        return text_width(self.label, 12) / 2 + 3 if self.is_box else 2.0


class _Arrow(NamedTuple):
    start: _Event
    end: _Event
    colour: str
    style: dict[str, object]


def diagram(trace: Trace) -> str:
    """Return the diagram of a trace as SVG."""
    return _Diagram(trace).draw()


class _Diagram:
    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._events: list[_Event] = []
        self._arrows: list[_Arrow] = []
        frames: dict[tuple[int, int], list[Exchange]] = defaultdict(list)
        for exchange in trace.exchanges:
            frames[exchange.proposer, exchange.frame].append(exchange)
        for exchanges in frames.values():
            self._add_frame(exchanges)
        self._events += [*self._proposer_events(), *self._choices()]
        # In a simulation, a round ends at the same moment as the next request is sent.
        self._events.sort(key=lambda event: (event.time, event.mark == "dot"))
        self._first = (trace.proposers + 1) // 2 * _PROPOSER_WIDTH + _SPACING  # acceptor A
        self._last = self._first + (trace.acceptors - 1) * _SPACING

    # --- what happened -------------------------------------------------------------------

    def _add_frame(self, exchanges: list[Exchange]) -> None:
        """Add a frame that a proposer sent to one or all acceptors, and their replies."""
        proposer, request = exchanges[0].proposer, exchanges[0].request
        home, colour = _Lane(True, proposer), _COLOURS[proposer]
        sent = min(each.sent for each in exchanges)
        # A `set` that waits for its turn reads only at the coordinator.
        is_lone_read = isinstance(request, messages.Read) and len(exchanges) < self._trace.acceptors
        in_round = is_round(request) and not is_lone_read
        asked = self._request(request) + (" + Commit" if in_round and exchanges[0].commits else "")
        start = _Event(sent, home, asked, colour if in_round else GREY, "dot")
        self._events.append(start)
        replied = [each for each in exchanges if each.reply is not None]
        replied.sort(key=lambda each: each.returned)
        ignored = replied[self._counted(proposer, sent) :] if in_round else []
        for exchange in exchanges:
            label = self._reply(exchange)
            refused = isinstance(exchange.reply, messages.Refusal)
            lane = _Lane(False, exchange.acceptor)
            arrival = _Event(exchange.arrived, lane, label, _RED if refused else colour)
            self._events.append(arrival)
            self._arrows.append(_Arrow(start, arrival, colour, _REQUEST if in_round else _ASIDE))
            if label:
                self._events.append(back := _Event(exchange.returned, home))
                style = _IGNORED if exchange in ignored else _REPLY if in_round else _ASIDE
                self._arrows.append(_Arrow(arrival, back, _RED if refused else colour, style))

    def _counted(self, proposer: int, sent: float) -> int:
        """Return how many replies the round had counted whose frame was sent then."""
        ends = [end for end in self._trace.round_ends if end.proposer == proposer]
        counts = (end.replies for end in ends if end.began <= sent < end.time)
        return next(counts, self._trace.acceptors)  # otherwise the recording ended first

    def _reason(self, end: RoundEnd) -> str:
        """Say why a round has ended before all acceptors replied. Refusals make no quorum."""
        replied = [
            each
            for each in self._trace.exchanges
            if each.proposer == end.proposer and end.began <= each.sent < end.time
            if is_round(each.request) and each.reply is not None
        ]
        counted = sorted(replied, key=lambda each: each.returned)[: end.replies]
        refusals = sum(isinstance(each.reply, messages.Refusal) for each in counted)
        if 2 * (end.replies - refusals) > self._trace.acceptors:
            return "quorum"
        return "refused" if refusals else "round ends"

    def _proposer_events(self) -> Iterator[_Event]:
        trace = self._trace
        for end in trace.round_ends:
            if end.replies < trace.acceptors:
                reason = self._reason(end)
                label = f"{reason}: {end.replies} of {trace.acceptors} replied"
                colour = _RED if reason == "refused" else INK
                yield _Event(end.time, _Lane(True, end.proposer), label, colour, "bar")
        for time, proposer, round_trips in trace.backoffs:
            label = f"backs off: {round_trips:.1f} round trips" if round_trips else "no backoff"
            yield _Event(time, _Lane(True, proposer), label, _RED)
        for time, proposer, ver, winner in trace.outcomes:
            won = winner == proposer
            label = f"has won v{ver}" if won else f"has lost v{ver} to {_name(winner)}"
            yield _Event(time, _Lane(True, proposer), label, _GREEN if won else _RED, "ring")

    def _choices(self) -> Iterator[_Event]:
        """Yield the moments at which a vote completes the first quorum of a version."""
        quorums = Quorums(self._trace.acceptors)
        votes: Counter[messages.Accept] = Counter()
        decided = set()
        for exchange in self._trace.exchanges:
            accept = exchange.request
            if isinstance(accept, messages.Accept) and isinstance(exchange.reply, messages.Voted):
                votes[accept] += 1
                needed = quorums.fast_quorum if accept.ballot == FAST else quorums.quorum
                if votes[accept] == needed and accept.instance not in decided:
                    decided.add(accept.instance)
                    label = f"v{accept.instance.ver} is chosen: {self._value(accept.proposal)}"
                    yield _Event(exchange.arrived, None, label, _GREEN)

    # --- in words ------------------------------------------------------------------------

    def _ballot(self, ballot: Ballot) -> str:
        if ballot == FAST:
            return "0"
        clients = {id_[:CLIENT_PART]: number for id_, number in self._trace.clients.items()}
        return f"{ballot.n}{_name(clients[ballot.proposer[:CLIENT_PART]])}"

    def _value(self, proposal: Proposal) -> str:
        return f"“{_name(self._trace.clients[proposal.id.proposer]).lower()}”"

    def _vote(self, vote: Vote) -> str:
        return f"{self._value(vote.proposal)} at {self._ballot(vote.ballot)}"

    def _request(self, request: AnyRequest | None) -> str:
        match request:
            case messages.Prepare(instance, ballot):
                return f"Prepare v{instance.ver}, {self._ballot(ballot)}"
            case messages.Accept(instance, ballot, proposal):
                return f"Accept v{instance.ver}, {self._vote(Vote(ballot, proposal))}"
            case messages.Read(instance):
                return f"Read v{instance.ver}"
            case messages.Find():
                return "Find the latest version"
            case Turn():
                return "joins the wait queue"
            case Watch():
                return "Watch for a new version"
            case Forget():
                return "Forget: cancels the Watch"
            case None:
                return "Commit"
        return type(request).__name__

    def _reply(self, exchange: Exchange) -> str:
        """Return the label of a reply; "" for one that is not worth drawing."""
        match exchange.request, exchange.reply:
            case messages.Prepare(_, ballot), messages.Promise(voted):
                shown = "" if voted is None else f"; {self._vote(voted)}"
                return f"Promise {self._ballot(ballot)}{shown}"
            case messages.Accept(_, ballot, proposal), messages.Voted():
                return f"Voted {self._vote(Vote(ballot, proposal))}"
            case _, messages.Refusal(promised, voted):
                if promised != FAST:
                    return f"Refusal: promised {self._ballot(promised)}"
                return (
                    "Refusal: outdated"
                    if voted is None
                    else f"Refusal: voted {self._value(voted.proposal)}"
                )
            case _, messages.Report(voted):
                return f"Report: {'no vote' if voted is None else self._vote(voted)}"
            case _, messages.Found(ver):
                return "Found nothing" if ver == NO_TOP else f"Found v{ver}"
            case _, messages.Chosen(proposal):
                return f"Chosen: {self._value(proposal)}"
            case request, messages.LatestChosen(ver):
                if isinstance(request, Turn):
                    return "your turn" if ver == NO_TOP else f"your turn, after v{ver}"
                return "no new version" if ver == NO_TOP else f"the latest is v{ver}"
            case _, Standby():
                return "you are next"
            case _, None | messages.Noted():
                return ""
        return type(exchange.reply).__name__

    # --- the picture ---------------------------------------------------------------------

    def _x(self, lane: _Lane | None) -> float:
        if lane is None:
            return (self._first + self._last) / 2
        if not lane.is_proposer:
            return self._first + lane.number * _SPACING
        out = _SPACING + lane.number // 2 * _PROPOSER_WIDTH
        return self._last + out if lane.number % 2 else self._first - out

    def _lay_out(self) -> float:
        """Place the events in their order, and return where the last one is.

        Time is stretched wherever two labels on a lane would overlap.
        """
        acceptors = [_Lane(False, number) for number in range(self._trace.acceptors)]
        free: dict[_Lane, float] = defaultdict(float)
        y, before = float(_TOP), self._events[0].time
        for event in self._events:
            delays = (event.time - before) * 1e3 / DELAY_MS
            y, before = y + min(delays, 4) * _DELAY_HEIGHT, event.time
            if event.label or event.on_acceptors:
                lanes = acceptors if event.lane is None else [event.lane]
                y = max(y, *(free[lane] for lane in lanes))
                free |= dict.fromkeys(lanes, y + _ROW)
            event.y = y
        return y

    def draw(self) -> str:
        trace = self._trace
        bottom = self._lay_out() + _ROW
        width = self._last + _SPACING + max(trace.proposers // 2, 1) * _PROPOSER_WIDTH
        title = f"A recorded duel. Strategy {trace.strategy}: {table.meaning(trace.strategy)}"
        notes = [*self._notes()]
        picture = Picture(title, width, bottom + 148 + len(notes) * _ROW)
        size = min(18, width / text_width(title, 1))  # a user's strategy may have a long name
        picture.text(width / 2, 26, title, "middle", font_size=size, font_weight="bold")
        goal = "Each proposer wants to win one version of the same key. Time runs downwards."
        picture.text(width / 2, 52, goal, "middle", fill=GREY)
        for number in range(trace.proposers):
            name = f"proposer {_name(number)}"
            self._draw_lane(picture, _Lane(True, number), name, _COLOURS[number], bottom)
        for number, letter in enumerate(ascii_uppercase[: trace.acceptors]):
            self._draw_lane(picture, _Lane(False, number), f"acceptor {letter}", INK, bottom)
        for arrow in self._arrows:
            self._draw_arrow(picture, arrow)
        for event in self._events:
            if event.label:
                self._draw_event(picture, event)
        if not trace.complete:
            chosen = any(event.lane is None for event in self._events)
            end = "Not every proposer has won yet." if chosen else "Nothing is chosen yet."
            end = f"The recording ends after {len(trace.round_ends)} rounds. {end}"
            picture.text(width / 2, bottom + 14, end, "middle", fill=_RED, font_weight="bold")
        self._draw_legend(picture, notes, width / 2 - 380, bottom + 44)
        return str(picture)

    def _draw_lane(
        self, picture: Picture, lane: _Lane, name: str, colour: str, bottom: float
    ) -> None:
        x = self._x(lane)
        picture.text(x, _TOP - 44, name, "middle", fill=colour, font_size=15, font_weight="bold")
        picture.line((x, _TOP - 28), (x, bottom), stroke=GRID, stroke_width=3)

    def _draw_arrow(self, picture: Picture, arrow: _Arrow) -> None:
        """Draw a message. It bends around other boxes if it can, or it would seem to end there."""
        direction = math.copysign(1, self._x(arrow.end.lane) - self._x(arrow.start.lane))
        start = self._x(arrow.start.lane) + direction * arrow.start.reach, arrow.start.y
        end = self._x(arrow.end.lane) - direction * arrow.end.reach, arrow.end.y
        boxes = [
            (self._x(each.lane), each.y, each.reach)
            for each in self._events
            if each.is_box and each is not arrow.start and each is not arrow.end
        ]

        def hidden(points: list[_Point]) -> int:
            return sum(
                abs(x - box_x) < reach + 3 and abs(y - box_y) < 12
                for x, y in points
                for box_x, box_y, reach in boxes
            )

        points = min((_curve(start, end, bend) for bend in _BENDS), key=hidden)
        _arrow(picture, points, arrow.colour, arrow.style)

    def _draw_event(self, picture: Picture, event: _Event) -> None:
        x, y, colour = self._x(event.lane), event.y, event.colour
        if event.lane is None:
            picture.line((self._first - 60, y), (self._last + 60, y), stroke=_GREEN, stroke_width=3)
            _box(picture, x, event, _GREEN, PAPER)
        elif not event.lane.is_proposer:
            _box(picture, x, event, "#ffffff", colour)
        else:
            _mark(picture, event.mark, x, y, colour)
            side = 1 if event.lane.number % 2 else -1
            width = text_width(event.label)
            left = x + side * (14 + width / 2) - width / 2
            picture.add("rect", x=left, y=y - 8, width=width, height=16, fill=PAPER)
            picture.text(x + side * 14, y, event.label, "start" if side > 0 else "end", fill=colour)

    def _draw_legend(self, picture: Picture, notes: list[str], left: float, top: float) -> None:
        arrows = {
            "request; a round sends it to all acceptors": _REQUEST,
            "reply; its box says what it is": _REPLY,
            "reply after the end of its round: ignored": _IGNORED,
            "no round: a commit notice, or the wait queue": _ASIDE,
        }
        for row, (meaning, style) in enumerate(arrows.items()):
            y = top + row * _ROW
            _arrow(picture, [(left, y), (left + 44, y)], INK, style)
            picture.text(left + 54, y, meaning)
        right = left + 400
        _mark(picture, "bar", right + 8, top, INK)
        picture.text(right + 28, top, "the proposer waits for no further replies")
        _mark(picture, "ring", right + 8, top + _ROW, INK)
        picture.text(right + 28, top + _ROW, "the proposer's call returns")
        picture.text(right, top + 2 * _ROW, "v1: version 1. “x”: the value of proposer X.")
        picture.text(right, top + 3 * _ROW, f"2X: ballot 2 of X. {self._order()}")
        for row, note in enumerate(notes):
            picture.text(left, top + (4.4 + row) * _ROW, note, fill=GREY)

    def _notes(self) -> Iterator[str]:
        """Yield the lines below the legend. They explain only what this trace shows."""
        trace = self._trace
        requests = [each.request for each in trace.exchanges]
        if any(isinstance(each, messages.Prepare) and each.ballot.n > 1 for each in requests):
            yield (
                f"A retry adds a random 1 to {MAX_RETRY_STEP} to the highest known ballot, "
                "so that rivals seldom pick the same number."
            )
        if any(isinstance(each, messages.Accept) and each.ballot == FAST for each in requests):
            yield "Ballot 0 is the fast path: it needs no Prepare, but more votes."
        if any(isinstance(each, Watch) for each in requests):
            yield "While a set queues, Watch and Read ask whether a rival has won its version."
        if any(isinstance(each.reply, messages.Report) for each in trace.exchanges):
            yield "An acceptor that knows of no chosen value answers a Read with a Report."
        longest = trace.link_delay_ms(0, trace.acceptors - 1)
        took = (self._events[-1].time - self._events[0].time) * 1e3
        links = f"{DELAY_MS:g} ms to the nearest acceptor, {longest:g} ms to the farthest"
        yield f"One-way delays: {links}. The picture spans {took:,.0f} ms."
        yield "Events are in their recorded order; time is stretched to make room for the labels."

    def _order(self) -> str:
        """Say how ballots of one number compare: by the random ids of their clients."""
        names = [_name(number) for _, number in sorted(self._trace.clients.items())]
        return f"Order: {' < '.join(f'2{name}' for name in names)} < 3{names[0]}."


def _name(proposer: int) -> str:
    return "XYZW"[proposer]


def _box(picture: Picture, x: float, event: _Event, fill: str, ink: str) -> None:
    left, width = x - event.reach, 2 * event.reach
    picture.add("rect", x=left, y=event.y - 9, width=width, height=18, rx=4, fill=fill, stroke=ink)
    picture.text(x, event.y, event.label, "middle", fill=ink, font_size=12)


def _mark(picture: Picture, mark: str, x: float, y: float, colour: str) -> None:
    if mark == "dot":
        picture.add("circle", cx=x, cy=y, r=4, fill=colour)
    elif mark == "ring":
        picture.add("circle", cx=x, cy=y, r=5, fill=PAPER, stroke=colour, stroke_width=2.5)
    elif mark == "bar":
        picture.line((x - 9, y), (x + 9, y), stroke=colour, stroke_width=4)


def _curve(start: _Point, end: _Point, bend: float) -> list[_Point]:
    """Return points of a parabola. With ``bend`` from -1 to 1, it never runs back in time."""
    (x, y), steps = start, 24
    shares = (step / steps for step in range(steps + 1))
    return [(x + (end[0] - x) * t, y + (end[1] - y) * (t + bend * t * (1 - t))) for t in shares]


def _arrow(picture: Picture, points: list[_Point], colour: str, style: dict[str, object]) -> None:
    picture.line(*points, stroke=colour, **style)
    (before_x, before_y), (x, y) = points[-2:]
    angle = math.atan2(y - before_y, x - before_x)
    wings = [(x - 9 * math.cos(a), y - 9 * math.sin(a)) for a in (angle - 0.35, angle + 0.35)]
    picture.polygon((x, y), *wings, fill=colour, opacity=style.get("opacity", 1))
