"""``docs/examples/tiny_paxos.py`` is correct Paxos, and its page quotes it faithfully."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import suppress
from itertools import count, product
from pathlib import Path
from random import Random
from textwrap import indent
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair

from paxoskv.paxos import acceptor, messages

DOCS = Path(__file__).parents[2] / "docs"
FILE = DOCS / "examples" / "tiny_paxos.py"
SOURCE = FILE.read_text(encoding="utf-8")
PAGE = (DOCS / "tiny-paxos.md").read_text(encoding="utf-8")


def load(source: str = SOURCE) -> Any:
    """Return a fresh, silent copy of the example, with the same pauses and ids in every run."""
    tiny, ids = ModuleType("tiny_paxos"), count()
    exec(compile(source, FILE, "exec", dont_inherit=True), vars(tiny))
    tiny.print = lambda _: None
    tiny.random = Random(0)
    tiny.uuid = SimpleNamespace(uuid4=lambda: SimpleNamespace(hex=str(next(ids))))
    return tiny


def test_the_acceptor_agrees_with_the_real_one_in_every_reachable_state() -> None:
    tiny = load()

    def real(item: Any) -> Any:
        match item:
            case tiny.Ballot(n, proposer):
                return messages.Ballot(n, proposer.encode())
            case tiny.Instance():
                return messages.Instance(*item)
            case tiny.Register():
                return acceptor.Register(*map(real, item))
            case tuple():
                return getattr(messages, type(item).__name__)(*map(real, item))
            case str():
                return messages.Proposal(messages.ProposalId(b"", 0), item.encode())
        return item

    instance = tiny.Instance("key", 0)
    ballots = [tiny.Ballot(*each) for each in product((1, 2, 3), "ab")]
    requests = [tiny.Prepare(instance, ballot) for ballot in ballots]
    requests += [tiny.Accept(instance, ballot, str(ballot)) for ballot in ballots]  # rule R5
    reached = [tiny.Register()]
    for register in reached:
        for request in requests:
            after, reply = tiny.answer(register, request)
            real_after, real_reply = acceptor.answer(real(register), 0, real(request))
            assert real(after) == real_after
            assert type(reply).__name__ == type(real_reply).__name__
            for name, field in reply._asdict().items():
                assert real(field) == getattr(real_reply, name)
            if after not in reached:
                reached.append(after)
    assert len(reached) == 28, "the blank register, and each promise with each vote up to it"


# --- on real sockets ---------------------------------------------------------------------


async def test_duellists_agree_while_an_acceptor_dies() -> None:
    tiny = load()
    versions = range(4)
    wins: list[tuple[int, str]] = []

    async def compete(name: str) -> None:
        proposer = tiny.Proposer(ports)
        for ver in versions:
            if await proposer.set("key", ver, name):
                wins.append((ver, name))
                victim.cancel_scope.cancel()  # the rivals are in the middle of their calls

    async with trio.open_nursery() as survivors:
        async with trio.open_nursery() as duellists, trio.open_nursery() as victim:
            ports = [await each.start(tiny.run_acceptor) for each in (victim, survivors, survivors)]
            for name in "a", "b", "":
                duellists.start_soon(compete, name)
        reader = tiny.Proposer(ports)
        assert sorted(wins) == [(ver, await reader.get("key", ver)) for ver in versions]
        assert await reader.get("another key", 0) is None
        survivors.cancel_scope.cancel()


async def test_a_quorum_does_not_wait_for_a_silent_acceptor_and_a_minority_times_out() -> None:
    tiny = load()
    [silent] = await trio.open_tcp_listeners(0, host=tiny.HOST)
    async with silent, trio.open_nursery() as survivor:
        async with trio.open_nursery() as victim:
            ports = [await each.start(tiny.run_acceptor) for each in (survivor, victim)]
            proposer = tiny.Proposer([silent.socket.getsockname()[1], *ports])
            assert await proposer.set("key", 0, "a")
            victim.cancel_scope.cancel()
        tiny.TIMEOUT = 0.1
        with pytest.raises(trio.TooSlowError):
            await proposer.set("key", 1, "a")
        survivor.cancel_scope.cancel()


@pytest.mark.parametrize("value", [None, [1]])
async def test_a_value_must_be_text(value: object) -> None:
    with pytest.raises(TypeError, match="must be a str"):
        await load().Proposer([]).set("key", 0, value)


async def test_a_message_may_arrive_byte_by_byte() -> None:
    tiny = load()
    near, far = memory_stream_pair()
    message = tiny.Promise(tiny.Vote(tiny.Ballot(1, "a"), "é" * 200))
    await tiny.send(near, message)
    trickle = SimpleNamespace(receive_some=lambda _: far.receive_some(1))
    assert repr(await tiny.receive(trickle)) == repr(message)


# --- on a network that delays and drops --------------------------------------------------

SEEDS = range(150)

BROKEN_RULES = {
    "a promise is not kept": ("request.ballot < register.promised", "False"),
    "a promise hides the vote": ("Promise(register.voted)", "Promise(None)"),
    "a Prepare erases the vote": ("(request.ballot, register.voted)", "(request.ballot, None)"),
    "the lowest vote is adopted": ("max(votes", "min(votes"),
    "a minority is a quorum": ("// 2 + 1", "// 2"),
    "a dead acceptor counts": ("replies if len(replies) >= self.quorum else None", "replies"),
    "proposers share ballots": ("Ballot(self.n, self.id)", "Ballot(self.n, '')"),
    "a reader skips phase 2": ("if await self.ask_q", "if own is None or await self.ask_q"),
}
RULES_OF_THE_PAGE = "a Prepare erases the vote", "the lowest vote is adopted"


async def learned_values(tiny: Any, seed: int) -> list[str | None]:
    """Let writers and readers decide one instance, and return each value that one has learned.

    None is from a reader that found nothing, although a value was chosen before it began.
    """
    rng = Random(seed)
    registers = [tiny.Register()] * 3
    learned = []

    async def connect(_: str, port: int) -> trio.abc.Stream:
        near, far = memory_stream_pair()
        network.start_soon(serve, port, far, Random(f"{seed} {port} {trio.current_time()}"))
        return near

    async def serve(port: int, stream: trio.abc.Stream, fate: Random) -> None:
        # Each message has its own generator, because trio runs ready tasks in a random order.
        with suppress(trio.BrokenResourceError):
            async with stream:
                request = await tiny.receive(stream)
                await trio.sleep(fate.expovariate(200))
                if fate.random() < 0.7:
                    registers[port], reply = tiny.answer(registers[port], request)
                    await tiny.send(stream, reply)

    async def call(proposer: Any, own: str | None, delay: float) -> None:
        await trio.sleep(delay)
        is_chosen = bool(learned)
        value = await proposer.decide(tiny.Instance("key", 0), own)
        if value is not None or is_chosen:
            learned.append(value)

    tiny.trio = SimpleNamespace(**vars(trio) | {"open_tcp_stream": connect})
    async with trio.open_nursery() as network:
        for own in "a", "b", "c", None:
            network.start_soon(call, tiny.Proposer([0, 1, 2]), own, rng.uniform(0, 0.02))
    return [*dict.fromkeys(learned)]


def first_disagreement(source: str) -> str | None:
    """Describe the first run in which the clients do not agree, if there is one."""
    tiny = load(source)
    for seed in SEEDS:
        first, *others = trio.run(learned_values, tiny, seed, clock=MockClock(autojump_threshold=0))
        if rivals := [each for each in others if each is not None]:
            return f"run {seed}: both {first!r} and {rivals[0]!r} were chosen"
        if others:
            return f"run {seed}: {first!r} was chosen, but a later reader found nothing"
    return None


@pytest.mark.heavy
def test_clients_agree_though_messages_are_late_or_lost() -> None:
    if disagreement := first_disagreement(SOURCE):
        pytest.fail(disagreement, pytrace=False)


@pytest.mark.parametrize("rule", BROKEN_RULES)
def test_a_broken_rule_fits_the_program_and_the_page(rule: str) -> None:
    right, wrong = BROKEN_RULES[rule]
    assert SOURCE.count(right) == 1
    if rule in RULES_OF_THE_PAGE:
        assert f"`{right}` with `{wrong}`" in PAGE


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("rule", BROKEN_RULES)
def test_a_broken_rule_is_caught(rule: str) -> None:
    right, wrong = BROKEN_RULES[rule]
    disagreement = first_disagreement(SOURCE.replace(right, wrong))
    assert disagreement is not None
    violation = r"both '(.)' and '(?!\1).' were chosen"
    if rule == "a reader skips phase 2":
        violation += "|a later reader found nothing"
    assert re.search(violation, disagreement)


# --- the page ----------------------------------------------------------------------------


@pytest.mark.processes
def test_the_program_prints_what_the_page_shows() -> None:
    def outcomes(output: str) -> list[str]:
        lines = re.sub("Ada|Bob|Cyd", "someone", output).splitlines()
        return sorted(line for line in lines if not re.fullmatch(prepares, line))

    prepares = r"  (someone|a reader) prepares ballot \(\d+, [0-9a-f]{4}\)|  \.\.\."
    command = [sys.executable, "-W", "error", FILE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    (shown,) = re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)
    assert outcomes(done.stdout) == outcomes(shown)
    assert done.stdout.count("prepares ballot (1, ") == 6, "three writers, of two versions"
    winners = re.findall(r"(\d): (\w+) wins", done.stdout)
    assert {*re.findall(r"(\d): .* reads '(\w+)'", done.stdout)} == {*winners}


def test_the_command_of_the_page_selects_the_test_of_agreement() -> None:
    ((file, word),) = re.findall(r"(?m)^pytest (\S+) -k (\w+)$", PAGE)
    assert (DOCS.parent / file).samefile(__file__)
    selected = [name for name in globals() if name.startswith("test_") and word in name]
    assert selected == [test_clients_agree_though_messages_are_late_or_lost.__name__]


def test_the_page_quotes_the_file() -> None:
    excerpts = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    assert excerpts
    for excerpt in excerpts:
        assert excerpt in SOURCE or indent(excerpt, "    ") in SOURCE, excerpt


def test_it_has_about_200_lines_and_needs_only_trio_and_cbor2() -> None:
    assert len(SOURCE.splitlines()) <= 210
    imported = {*re.findall(r"^ *(?:from|import) (\w+)", SOURCE, re.MULTILINE)}
    assert imported - sys.stdlib_module_names == {"trio", "cbor2"}
