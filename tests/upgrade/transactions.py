"""Tellers of both releases move money during an upgrade and the way back, and are killed (R14).

This process is the auditor: its ``get_many`` must always show the whole sum. A client of the
previous release reads the same accounts, whose prefix is purged again and again. Beside them, a
blocking writer of each release watches the other's key, and the new one writes directly.
"""

from __future__ import annotations

import json
import signal
from itertools import cycle, permutations
from pathlib import Path

import trio

from bench.harness.cluster import LISTENING, free_addresses
from paxoskv import KV, open_kv

from .observer import unknown_keys
from .processes import TIMEOUT, Processes
from .teller import ACCOUNTS, BANK

MEMBERS = "1", "2", "3"

BALANCE = 100

CALLS = 10
"""How many transfers each teller, and how many rounds each reader, completes in each state."""

KEEP = "--keep=1000"
"""``get_many`` cannot tell an intent of 0.16.0 from a plain write once that version is dropped."""

RECOVERED = "for a transaction whose client was too late"


class Transactions(Processes):
    """A bank whose members are replaced by the other release, one at a time."""

    async def run(self) -> None:
        """Upgrade the members and take them back, and check the accounts."""
        self._addresses = [*map(str, free_addresses(3))]
        self._audits = self._recovered = 0
        await self.command("old", "init", self._scratch / "data", *self._addresses)
        for member in MEMBERS:
            await self._serve(member, "old")
        async with open_kv(self._addresses, timeout=TIMEOUT) as kv:
            for key in ACCOUNTS:
                await kv.put(key, BALANCE)
            for release in self._pythons:
                await kv.put(f"{release} teller", 0)
                await self._start_teller(release)
            await self.start("observer", "old", _program("observer"), *self._addresses)
            for own, other in permutations(self._pythons):
                name, keys = f"{own} writer", (f"{own} writer", f"{other} writer")
                await self.start(name, own, _program("writer"), *keys, *self._addresses)
            # The first transaction of 0.16.0 makes no pause, so a reader could miss it.
            await self.until(lambda: bool(self.output("old teller")))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._audit, kv)
                await self._replace_members(kv)
                for release in self._pythons:
                    await self._finish_writer(kv, f"{release} writer")
                await self._kill_until_recovered(kv)
                for release in self._pythons:
                    await self._kill_teller(release)
                    await self._check_teller(kv, release)
                await self.finish("observer")
                nursery.cancel_scope.cancel()
            balances = {key: each.val for key, each in (await kv.get_many(ACCOUNTS)).items()}
        assert json.loads(self.output("observer").splitlines()[-1]) == balances
        assert sum(balances.values()) == BALANCE * len(ACCOUNTS), balances
        for member in MEMBERS:
            await self._stop(member, signal.SIGTERM)
        print(f"{self._audits} audits show the whole sum, beside {self._recovered} dead intents")

    async def _replace_members(self, kv: KV) -> None:
        """Go through each mix of releases twice. A teller and a member die at nearly one time."""
        victims = cycle(self._pythons)
        await self._work(kv, "all members run the old release")
        for release in "new", "old":
            for member in MEMBERS:
                await self._kill_teller(victim := next(victims))
                # One is killed, so that the other release replays a journal with intents.
                await self._stop(member, signal.SIGKILL if member == "2" else signal.SIGTERM)
                await self._check_teller(kv, victim)
                await self._start_teller(victim)
                await self._serve(member, release)
                await self._work(kv, f"member {member} runs the {release} release")

    async def _kill_until_recovered(self, kv: KV) -> None:
        """Kill further tellers if, by chance, none has died while it held an intent."""
        with trio.fail_after(TIMEOUT):
            while not (self._recovered or any(RECOVERED in self.output(each) for each in MEMBERS)):
                await self._kill_teller("new")
                await self._check_teller(kv, "new")
                await self._start_teller("new")
                await self.until(lambda: bool(self.output("new teller")))

    async def _serve(self, member: str, release: str) -> None:
        directory = self._scratch / "data" / member
        await self.start(member, release, "-m", "paxoskv", "serve", directory, KEEP)
        await self.until(lambda: LISTENING in self.output(member))

    async def _stop(self, member: str, send: signal.Signals) -> None:
        await self.finish(member, send)
        log = self.output(member)
        assert "Traceback" not in log, log
        assert "closed the connection from" not in log, log  # as for a request that it cannot read
        self._recovered += log.count(RECOVERED)

    async def _start_teller(self, release: str) -> None:
        name = f"{release} teller"
        await self.start(name, release, _program("teller"), name, *self._addresses)

    async def _kill_teller(self, release: str) -> None:
        name = f"{release} teller"
        assert self.running[name].poll() is None, f"{name} has ended:\n{self.output(name)}"
        await self.finish(name, signal.SIGKILL)

    async def _check_teller(self, kv: KV, release: str) -> None:
        """Each transfer of a dead teller must count once, and the unfinished one at most once."""
        name = f"{release} teller"
        counts = [*map(int, self.output(name).split())]
        assert counts == [*range(counts[0], counts[-1] + 1)], counts
        assert (await kv.get(name)).val - counts[-1] in {0, 1}

    async def _finish_writer(self, kv: KV, name: str) -> None:
        """Kill a writer. Its key must have each write, and the unfinished one at most."""
        assert self.running[name].poll() is None, f"{name} has ended:\n{self.output(name)}"
        await self.finish(name, signal.SIGKILL)
        last, _, direct = self._counts(name)
        history = [(each.ver, each.val) for each in await kv.history(name)]
        assert history[-1][0] - last in {0, 1}, (history[-1], last)
        assert history == [(ver, ver) for ver in range(history[0][0], history[-1][0] + 1)]
        print(f"the {name} has made {last + 1} writes, and begun {direct} of them directly")

    def _counts(self, writer: str) -> list[int]:
        """Return the numbers in the last whole line of a writer."""
        lines = [each for each in self.output(writer).splitlines() if each.endswith("]")]
        return json.loads(lines[-1]) if lines else [0, 0, 0]

    async def _work(self, kv: KV, state: str) -> None:
        """Wait until all clients have completed further calls, and purge the bank's prefix."""
        goals = {name: count + CALLS for name, count in self._progress().items()}
        await self.until(lambda: all(at >= goals[name] for name, at in self._progress().items()))
        assert await kv.purge(BANK, enable=True), "0.16.0 leaves its deleted records there"
        print(f"the tellers and writers of both releases work while {state}", flush=True)

    def _progress(self) -> dict[str, int]:
        names = "old teller", "new teller", "observer"
        progress = {name: self.output(name).count("\n") for name in names} | {"": self._audits}
        progress["old writes"], progress["old changes"], _ = self._counts("old writer")
        _, progress["new changes"], progress["direct writes"] = self._counts("new writer")
        return progress

    async def _audit(self, kv: KV) -> None:
        """Read the accounts with look-ups, with a page of listed keys, and by their prefix."""
        while True:
            for found in (
                await kv.get_many(ACCOUNTS),
                await kv.get_many(ACCOUNTS + unknown_keys()),
                await kv.get_many(prefix=BANK),
            ):
                assert found.keys() == {*ACCOUNTS}, found
                assert sum(each.val for each in found.values()) == BALANCE * len(ACCOUNTS), found
            self._audits += 1


def _program(name: str) -> Path:
    return Path(__file__).with_name(f"{name}.py")
