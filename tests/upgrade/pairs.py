"""Two members vote as a pair and crash. The earlier release replays their journals."""

from __future__ import annotations

import json
import shutil
import signal
from contextlib import closing
from pathlib import Path

from bench.harness.cluster import LISTENING, free_addresses
from paxoskv import open_kv
from paxoskv.member.acceptor._records import decode_record
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import hold_directory
from paxoskv.paxos.messages import Accept, Vote
from paxoskv.paxos.pairs import is_reserved
from paxoskv.wire.codec import read_request
from paxoskv.wire.frames import open_requests

from .processes import TIMEOUT, Processes

PAIR = "1", "2"

KEY, WRITES = "paired", 12
"""The members keep all of these versions."""


class Pairs(Processes):
    """The third member is never started."""

    async def serve(self, member: str, release: str) -> None:
        await self.start(member, release, "-m", "paxoskv", "serve", self._scratch / "data" / member)
        await self.until(lambda: LISTENING in self.output(member))

    async def run(self) -> None:
        addresses, data = [*map(str, free_addresses(3))], self._scratch / "data"
        await self.command("old", "init", data, *addresses)
        for member in PAIR:
            await self.serve(member, "new")
        async with open_kv(addresses, timeout=TIMEOUT) as kv:
            for ver in range(WRITES):
                await kv.set(KEY, ver, ver)
            for member in PAIR:  # at once, so that the last vote gets no commit
                self.running[member].kill()
            for member in PAIR:
                await self.finish(member, signal.SIGKILL)
        for member in PAIR:
            # To open a journal may change it, and the earlier release must find what was left.
            votes = _pair_votes(shutil.copytree(data / member, self._scratch / f"copy {member}"))
            assert votes, f"member {member} has no pair vote that only its journal holds"
            # It runs alone, so no other member can teach it what it has lost.
            await self.serve(member, "old")
            await self.finish(member)
            _check_kept(data / member, votes)
        for member in PAIR:
            await self.serve(member, "old")
        options = f"--cluster={','.join(addresses)}", f"--timeout={TIMEOUT}", "--json"
        latest = json.loads(await self.command("old", "get", KEY, *options))
        assert latest["ver"] == latest["val"] == WRITES - 1, latest
        print(f"the earlier release replays {len(votes)} pair votes after a crash", flush=True)


def _pair_votes(path: Path) -> list[Accept]:
    """Return the pair votes in a stopped member's journal that its checkpoint does not have."""
    votes = []
    with hold_directory(path) as directory, closing(directory.disk()) as disk:
        keys, journal = disk.open()
        for record in journal.replay(keys.checkpointed_record):
            _, frames = decode_record(record)
            for sender, payload in frames:
                if is_reserved(sender):
                    _, _, (request,), _ = open_requests(payload)
                    votes.append(read_request(request, sender))
        return [each for each in votes if each.instance.ver > keys.get(KEY).top]


def _check_kept(path: Path, votes: list[Accept]) -> None:
    """Check that a stopped member has each vote at its ballot, or knows that it was chosen."""
    with hold_directory(path) as directory, closing(directory.disk()) as disk:
        key = Host(directory.identity, disk).acceptor.keys.get(KEY)
        for each in votes:
            register = key.register(each.instance.ver)
            is_kept = register.voted == Vote(each.ballot, each.proposal)
            assert is_kept or register.chosen == each.proposal, f"{each} is lost: {register}"
