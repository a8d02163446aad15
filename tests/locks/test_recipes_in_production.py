"""Every recipe keeps its promise through an outage, under purges, and with work that raises.

A *scenario* uses some recipes from three clients, and checks the result. Those clients always have
a limited certificate, which allows only ``PREFIX``. The clock is simulated.
"""

from __future__ import annotations

import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Any, NamedTuple, NoReturn

import pytest
import trio
from trio.testing import MockClock

from paxoskv import KV, LeaseLost, Put, Unavailable, leases, open_kv
from paxoskv._base.rights import Rights
from paxoskv._base.tasks import background_nursery
from paxoskv.member.jobs.expiry import expire
from paxoskv.member.jobs.settling import settle
from tests.rights.clusters import certified, guarded
from tests.support.network import ROUND_TRIP, Member
from tests.support.recipes import RECIPES_PAGE, recipe, transfer

PREFIX = "app/"
OUTAGE = 12  # seconds; longer than a lease
WORK = 10 * ROUND_TRIP
NAMES = "a", "b", "c"


class Site(NamedTuple):
    """A cluster, a client with a full certificate, and a limited client for each of ``NAMES``."""

    members: list[Member]
    admin: KV
    clients: dict[str, KV]

    @property
    def kv(self) -> KV:
        return self.clients["a"].namespaced(PREFIX)

    async def run(
        self, program: Callable[[KV, str], Awaitable[object]], namespace: str = PREFIX
    ) -> None:
        """Run a program on all limited clients at once."""
        async with trio.open_nursery() as nursery:
            for me, kv in self.clients.items():
                nursery.start_soon(program, kv.namespaced(namespace), me)

    async def purge(self) -> None:
        with certified(lambda: None):  # a purge opens connections of its own
            await self.admin.purge(PREFIX, enable=True)

    async def outage(self, after: float = 0, is_silent: bool = False) -> None:
        """Stop all members, or let a majority hang with its connections open."""
        await trio.sleep(after)
        for member in self.members[1:] if is_silent else self.members:
            (member.freeze if is_silent else member.stop)()
        await trio.sleep(OUTAGE)
        for member in self.members:
            member.thaw()
            member.start()


@pytest.fixture(autouse=True)
def _simulated_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "now", trio.current_time)


@asynccontextmanager
async def open_site() -> AsyncIterator[Site]:
    async with guarded(jobs=[settle, expire]) as (members, admin), AsyncExitStack() as stack:
        clients = {}
        with certified(lambda: Rights(write=(PREFIX,))):
            for me in NAMES:
                opening = open_kv([m.address for m in members], timeout=math.inf, rng=Random(me))
                clients[me] = await stack.enter_async_context(opening)
            with trio.fail_after(10 * OUTAGE):
                yield Site(members, admin, clients)


Scenario = Callable[[Site], Awaitable[None]]


async def election(site: Site) -> None:
    terms: list[int] = []
    leaders: list[str] = []
    seen: list[str | None] = [None]

    async def stand(kv: KV, me: str) -> None:
        async def work(term: int) -> None:
            assert not leaders
            terms.append(term)
            leaders.append(me)
            try:
                while seen[-1] != me:  # noqa: ASYNC110
                    await trio.sleep(10 * WORK)
            finally:
                leaders.remove(me)
            candidacy.cancel()

        with trio.CancelScope() as candidacy:
            await recipe("lead")(kv, me, work)

    async with background_nursery() as nursery:
        nursery.start_soon(recipe("observe"), site.kv, seen.append)
        await site.run(stand)
    assert terms == sorted({*terms})
    assert {*seen} == {None, *NAMES}


async def registry(site: Site) -> None:
    complete: set[str] = set()

    async def instance(kv: KV, me: str) -> None:
        async def serve() -> None:
            while len(complete) < len(NAMES):
                await trio.sleep(WORK)
                if await recipe("lookup")(kv, "mail") == [*NAMES]:
                    complete.add(me)

        await recipe("register")(kv, "mail", me, serve)

    await site.run(instance)
    while await recipe("lookup")(site.kv, "mail"):  # noqa: ASYNC110
        await trio.sleep(WORK)  # an instance that ends in an outage leaves its key to expire


async def settings(site: Site) -> None:
    async def change(kv: KV, me: str) -> None:
        for number in range(2):
            await recipe("configure")(kv, "pool", f"{me}{number}", me)

    await site.run(change)
    records = [entry.val async for entry in site.kv.scan("audit/")]
    values = [each["new"] for each in records]
    assert sorted(values) == [f"{me}{number}" for me in NAMES for number in range(2)]
    assert [each["old"] for each in records] == [None, *values[:-1]]
    assert [each["who"] for each in records] == [each[0] for each in values]
    assert (await site.kv.get("config/pool")).val == values[-1]


async def transfers(site: Site) -> None:
    async def pay(kv: KV, _: str) -> None:
        for _attempt in range(3):
            with suppress(ValueError):
                await transfer(kv, "accounts", "from", "to", 3)

    await site.kv.create("accounts", {"from": 25, "to": 0})
    await site.run(pay)
    assert (await site.kv.get("accounts")).val == {"from": 1, "to": 24}


async def fenced_writes(site: Site) -> None:
    holders = []

    async def sign(kv: KV, me: str) -> None:
        while True:
            with suppress(LeaseLost, Unavailable):
                async with kv.lock("lock") as held:
                    await kv.transact([], lambda _: {f"names/{me}": Put(me)}, fence=held)
                    holders.append(held)
                return

    await site.run(sign)
    await trio.sleep(10 * WORK)  # so that a purge can forget the lock
    await sign(site.kv, "last")
    with pytest.raises(LeaseLost):
        await site.kv.transact([], lambda _: {"names/stale": Put("stale")}, fence=holders[0])
    assert [entry.val async for entry in site.kv.scan("names/")] == [*NAMES, "last"]


async def readers_and_a_writer(site: Site) -> None:
    inside: set[str] = set()
    began: list[str] = []

    async def work(me: str) -> str:
        began.append(me)
        inside.add(me)
        try:
            assert "a" not in inside or inside == {"a"}
            await trio.sleep(WORK)
        finally:
            inside.remove(me)
        return me

    async def use(kv: KV, me: str) -> None:
        name, *args = ("writing", "rw") if me == "a" else ("reading", "rw", me)
        for _ in range(2):
            with suppress(LeaseLost):
                assert await recipe(name)(kv, *args, partial(work, me)) == me

    await site.run(use)
    assert sorted(began) == sorted(2 * NAMES)


async def meetings(site: Site) -> None:
    arrived: list[int] = []

    async def attend(kv: KV, me: str) -> None:
        for meeting in range(2):
            await trio.sleep(NAMES.index(me) * WORK)
            arrived.append(meeting)
            await recipe("meet")(kv, "barrier", me, len(NAMES))
            assert arrived.count(meeting) == len(NAMES)

    await site.run(attend)


async def jobs(site: Site) -> None:
    running: set[int] = set()
    done: set[int] = set()

    async def do(job: int) -> None:
        assert job not in running
        running.add(job)
        try:
            await trio.sleep(WORK)
        finally:
            running.remove(job)
        done.add(job)

    await site.run(lambda kv, me: kv.create(me, NAMES.index(me)))
    await site.run(lambda kv, _: recipe("do_jobs")(kv, PREFIX, do), namespace="")
    assert done == {0, 1, 2}
    assert not await site.kv.get_many(NAMES)


async def counting_by_region(site: Site) -> None:
    returned = 0

    async def count(kv: KV, me: str) -> None:
        nonlocal returned
        for _ in range(3):
            await kv.add(f"visits/{me}")
            returned += 1
            before = returned
            assert before <= await recipe("total")(kv, "visits") < returned + len(NAMES)

    await site.run(count)
    assert await recipe("total")(site.kv, "visits") == 3 * len(NAMES)


async def logging_events(site: Site) -> None:
    log_event, positions = recipe("log_event"), {}

    async def append(kv: KV, me: str) -> None:
        for event in range(3):
            position = await log_event(kv, "log", f"{me}{event}", f"{me}{event}")
            positions[position] = f"{me}{event}"

    await site.run(append)
    logged = [entry.val async for entry in site.kv.scan("log/")]
    assert dict(enumerate(logged)) == positions
    assert len({*logged}) == len(logged) == 3 * len(NAMES)


async def requests(site: Site) -> None:
    allowed, limit = [], 5

    async def ask(kv: KV, _: str) -> None:
        allowed.extend([await recipe("allow")(kv, "rate", limit, 60) for _call in range(4)])

    await site.run(ask)
    # A request of each client may have an unknown outcome: it is refused, but may have counted.
    assert limit - len(NAMES) <= sum(allowed) <= limit


SCENARIOS: dict[Scenario, list[str]] = {
    election: ["lead", "observe"],
    registry: ["register", "lookup"],
    settings: ["configure"],
    transfers: [],
    fenced_writes: [],
    readers_and_a_writer: ["reading", "writing"],
    meetings: ["meet"],
    jobs: ["do_jobs"],
    counting_by_region: ["total"],
    logging_events: ["log_event"],
    requests: ["allow"],
}


def test_every_recipe_has_a_scenario() -> None:
    printed = re.findall(r"^async def (\w+)", RECIPES_PAGE, re.MULTILINE)
    assert printed == [name for names in SCENARIOS.values() for name in names]


# After how many round trips the outage begins. The slow tier interrupts a recipe at many steps.
MOMENTS = [pytest.param(n, marks=() if n == 6 else pytest.mark.slow) for n in range(0, 24, 2)]


@pytest.mark.heavy
@pytest.mark.parametrize("is_silent", [False, True], ids=["stopped", "silent"])
@pytest.mark.parametrize("round_trips", MOMENTS)
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_a_recipe_outlasts_an_outage(
    scenario: Scenario, round_trips: int, is_silent: bool, autojump_clock: MockClock
) -> None:
    async with open_site() as site, background_nursery() as nursery:
        nursery.start_soon(site.outage, (round_trips + 0.5) * ROUND_TRIP, is_silent)
        await scenario(site)
        assert round_trips > 6 or trio.current_time() > OUTAGE, "the outage came too late"


@pytest.mark.heavy
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_a_recipe_works_under_purges(scenario: Scenario, autojump_clock: MockClock) -> None:
    async def purge() -> None:
        while True:
            unused = await site.admin.latest(f"{PREFIX}unused")
            await site.admin.delete(unused.key, unused.ver + 1)  # so the range version must rise
            await site.purge()
            await trio.sleep(WORK)

    async with open_site() as site, background_nursery() as nursery:
        await site.purge()
        nursery.start_soon(purge)
        await scenario(site)


@pytest.mark.heavy
@pytest.mark.parametrize("holder", ["reading", "writing"])
async def test_an_outage_interrupts_the_holder_of_a_read_write_lock_but_no_waiter(
    holder: str, autojump_clock: MockClock
) -> None:
    async def hold(call: Callable[..., Any]) -> None:
        with pytest.raises(LeaseLost):
            await call(trio.sleep_forever)

    async def work() -> float:
        return trio.current_time()

    async with open_site() as site, trio.open_nursery() as nursery:
        calls = {
            "reading": partial(recipe("reading"), site.kv, "rw", "me"),
            "writing": partial(recipe("writing"), site.kv, "rw"),
        }
        nursery.start_soon(hold, calls.pop(holder))
        nursery.start_soon(site.outage, 2)
        await trio.sleep(1)
        (waiter,) = calls.values()
        assert await waiter(work) > OUTAGE


@pytest.mark.heavy
async def test_steady_requests_do_not_extend_the_window_of_a_rate_limit(
    autojump_clock: MockClock,
) -> None:
    allowed = []
    async with open_site() as site:
        await site.purge()
        for _ in range(15):
            allowed.append(await recipe("allow")(site.kv, "rate", 3, 2))
            await trio.sleep(0.25)
            await site.purge()
    assert allowed[:7] == 3 * [True] + 4 * [False]
    assert sum(allowed[7:]) == 3


def fail(*_: object) -> NoReturn:
    raise TypeError("a bug in the work")


FAILING: dict[str, Callable[[KV], Awaitable[object]]] = {
    "lead": lambda kv: recipe("lead")(kv, "me", fail),
    "observe": lambda kv: recipe("observe")(kv.namespaced("other/"), fail),
    "register": lambda kv: recipe("register")(kv, "mail", "me", fail),
    "reading": lambda kv: recipe("reading")(kv, "rw", "me", fail),
    "writing": lambda kv: recipe("writing")(kv, "rw", fail),
    "do_jobs": lambda kv: recipe("do_jobs")(kv, "jobs/", fail),
}


@pytest.mark.parametrize("name", FAILING)
async def test_an_error_of_the_work_is_raised_and_nothing_is_held_or_lost(
    name: str, autojump_clock: MockClock
) -> None:
    async with open_site() as site:
        before = [await site.kv.put(key, "x") for key in ("jobs/1", "other/leader")]
        with pytest.raises(TypeError, match="a bug in the work"):
            await FAILING[name](site.kv)
        if name == "do_jobs":
            assert await site.kv.contenders("jobs/1#lock") == ["retry_delay"]
            await trio.sleep(3)
        assert [entry async for entry in site.kv.scan()] == before
