"""Writes of dropped versions among both releases. Upgraded members can tell their outcomes."""

from __future__ import annotations

import signal
from pathlib import Path

import trio

from bench.harness.cluster import LISTENING, free_addresses
from paxoskv import Compacted, Unavailable, open_kv

from .processes import TIMEOUT, Processes

MEMBERS = "1", "2", "3"

WRITES = 40


class Outcomes(Processes):
    """The members are upgraded one by one."""

    async def run(self) -> None:
        addresses = [*map(str, free_addresses(3))]
        await self.command("old", "init", self._scratch / "data", *addresses)
        for member in MEMBERS:
            await self.serve(member, "old")
        for upgraded in range(len(MEMBERS) + 1):
            is_known = await self.settles(f"counter {upgraded}", addresses)
            assert is_known or upgraded < 2, "every quorum has a member that remembers"
            for member in MEMBERS[upgraded : upgraded + 1]:
                await self.finish(member)
                await self.serve(member, "new")
        print("an upgraded majority tells the outcome of a dropped version", flush=True)

    async def serve(self, member: str, release: str) -> None:
        await self.start(member, release, "-m", "paxoskv", "serve", self._scratch / "data" / member)
        await self.until(lambda: LISTENING in self.output(member))

    async def settles(self, key: str, addresses: list[str]) -> bool:
        """Let an add time out, and both releases overtake it. Return whether ``settle`` tells."""
        async with open_kv(addresses, timeout=TIMEOUT) as kv:
            await kv.put(key, 0)
            error = await self.time_out(kv.with_timeout(0.5), key)
            for release in "new", "old":
                program = Path(__file__).with_name("late_writer.py")
                await self.start("writer", release, program, key, str(WRITES // 2), *addresses)
                await self.finish("writer", send=None)
            try:
                has_won = await kv.settle(error)
            except Compacted:
                return False
            assert (await kv.get(key)).val == WRITES + 1000 * has_won
            return True

    async def time_out(self, kv, key: str) -> Unavailable:
        for member in MEMBERS:
            self.running[member].send_signal(signal.SIGSTOP)
        try:
            await trio.sleep(0.1)
            await kv.add(key, 1000)
        except Unavailable as error:
            return error
        finally:
            for member in MEMBERS:
                self.running[member].send_signal(signal.SIGCONT)
        raise AssertionError("stopped members have answered")
