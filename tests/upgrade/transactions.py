"""Transactions wait for the end of the upgrade, and are then safe from old clients (R14)."""

from __future__ import annotations

from pathlib import Path

import trio

from bench.harness.cluster import LISTENING, free_addresses
from paxoskv import ProtocolError, Put, open_kv

from .processes import TIMEOUT, Processes

MEMBERS = "1", "2", "3"

CALLS = 100
"""How many moves and how many deposits take place side by side, at least."""


def move(seen):
    return {"bank/a": Put(seen["bank/a"].val - 1), "bank/b": Put(seen["bank/b"].val + 1)}


class Transactions(Processes):
    """An upgrade that ends with the first transaction."""

    async def serve(self, member: str, release: str) -> None:
        """Start a member, and wait until it listens."""
        await self.start(member, release, "-m", "paxoskv", "serve", self._scratch / "data" / member)
        await self.until(lambda: LISTENING in self.output(member))

    async def run(self) -> None:
        """Upgrade the members, move money beside an old client, and try to go back."""
        addresses = [*map(str, free_addresses(3))]
        await self.command("old", "init", self._scratch / "data", *addresses)
        for member in MEMBERS:
            await self.serve(member, "old")
        for member in MEMBERS:
            async with open_kv(addresses, timeout=TIMEOUT) as kv:
                await kv.put("bank/a", 0)
                await kv.put("bank/b", 0)
                try:
                    await kv.transact([], move)
                except ProtocolError as error:
                    said = str(error)
                else:
                    said = "it has succeeded"
                assert "must be upgraded first" in said, said
            await self.finish(member)
            await self.serve(member, "new")
        await self.move_beside_deposits(addresses)
        backup, cluster = self._scratch / "backup", f"--cluster={','.join(addresses)}"
        await self.command("old", "backup", backup, cluster, codes=[4, 6])
        assert not backup.exists()
        for member in MEMBERS:
            assert "Traceback" not in self.output(member), self.output(member)
            await self.finish(member)
            said = await self.command("old", "serve", self._scratch / "data" / member, codes=[6])
            assert "was made by another release" in said, said
        print("after a transaction, the old release makes no backup and opens no directory")

    async def move_beside_deposits(self, addresses: list[str]) -> None:
        """Require that an old client's calls are right, or raise an error and write nothing."""
        name, moves = "depositor", 0
        await self.start(name, "old", Path(__file__).with_name("depositor.py"), *addresses)
        await self.until(lambda: bool(self.output(name)))
        async with open_kv(addresses, timeout=TIMEOUT) as kv:
            with trio.fail_after(TIMEOUT):
                while moves < CALLS or self.output(name).count("\n") < CALLS:
                    await kv.transact([], move)
                    moves += 1
                    await trio.sleep(0.02)  # or the old client might meet an intent every time
            await self.finish(name)
            found = {
                key: each.val for key, each in (await kv.get_many(["bank/a", "bank/b"])).items()
            }
        deposits, errors = map(int, self.output(name).splitlines()[-1].split())
        assert found == {"bank/a": deposits - moves, "bank/b": moves}, (found, deposits, moves)
        print(
            f"beside {moves} transactions, an old client has {deposits} deposits, {errors} errors"
        )
