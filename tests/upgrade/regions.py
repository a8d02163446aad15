"""Members of both releases in three regions. The earlier one replays a journal with early votes."""

from __future__ import annotations

import json
import signal
from contextlib import closing
from itertools import chain
from pathlib import Path

import cbor2
import trio

from bench.harness.cluster import LISTENING, free_addresses
from bench.harness.relay import Link, relays
from paxoskv import open_kv
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.directory import hold_directory
from paxoskv.paxos.requests import EARLY_ACCEPT

from .processes import TIMEOUT, Processes

MEMBERS = {"near": ("old", 0.0), "voter": ("new", 0.05), "far": ("old", 0.12)}
"""The release of each member, and its one-way distance in seconds. A busy machine adds less."""

WRITES = 12


def early_accept_of(key: str) -> bytes:
    """Return how an early Accept for a key begins."""
    return cbor2.dumps([EARLY_ACCEPT, key, 0, 0, 0, 0, 0])[:-5]


class Tapped(Link):
    """A link that tells a function what the client sends."""

    def __init__(self, delay, on_sent) -> None:
        super().__init__(delay)
        self._on_sent = on_sent

    def delivered(self, data: bytes, sent: float, *, to_server: bool) -> None:
        if to_server:
            self._on_sent(data)


class Regions(Processes):
    """Only the voter runs this release."""

    async def run(self, *, has_early_accept: bool) -> None:
        """``has_early_accept``: whether the earlier release knows that request."""
        fronts, behind = free_addresses(3), free_addresses(3)
        names, sent = dict(zip(fronts, MEMBERS, strict=True)), {name: [] for name in MEMBERS}
        data, leaving = self._scratch / "data", trio.CancelScope()

        def link(front):
            def on_sent(chunk):
                sent[names[front]].append(chunk)
                if early_accept_of("lone") in chunk:
                    leaving.cancel()  # so no Accept follows

            return Tapped(MEMBERS[names[front]][1], on_sent)

        async def serve(number, name, release):
            arguments = data / str(number), f"--listen={behind[number - 1]}"
            await self.start(name, release, "-m", "paxoskv", "serve", *arguments)
            await self.until(lambda: LISTENING in self.output(name))

        await self.command("old", "init", data, *map(str, fronts))
        for number, (name, (release, _)) in enumerate(MEMBERS.items(), 1):
            await serve(number, name, release)
        async with (
            relays(dict(zip(fronts, behind, strict=True)), link),
            open_kv(map(str, fronts), timeout=TIMEOUT) as kv,
        ):
            for _ in range(3):
                await kv.put("shared", 0)
            await self.share_a_key(kv, [*map(str, fronts)])
            with trio.fail_after(TIMEOUT), leaving:
                for ver in range(WRITES):  # until one takes that way
                    await kv.set("lone", ver, ver)
                raise AssertionError("no write has sent an early Accept")
            await self.finish("near", signal.SIGKILL)
            await self.finish("far", signal.SIGKILL)
            with trio.move_on_after(1):  # its frame waits behind the vote's fsync
                await kv.get("lone")
            await self.finish("voter", signal.SIGKILL)
        assert early_accept_of("shared") in b"".join(sent["voter"])
        for old in "near", "far":
            assert (early_accept_of("shared") in b"".join(sent[old])) == has_early_accept
        await serve(2, "voter", "old")
        await self.finish("voter")
        with hold_directory(data / "2") as directory, closing(directory.disk()) as disk:
            vote = Host(directory.identity, disk).acceptor.keys.get("lone").register(ver).voted
        assert vote is not None, "the earlier release has lost an early vote"
        print("the earlier release replays an early vote", flush=True)

    async def share_a_key(self, kv, addresses: list[str]) -> None:
        """Let a client of the earlier release join in while this one raises a counter."""
        program, ours = Path(__file__).with_name("contender.py"), []
        await self.start("old", "old", program, "shared", str(2 * WRITES), "1", *addresses)
        await self.until(lambda: self.output("old"))
        for number in range(WRITES):
            if number == WRITES // 2:
                self.running["old"].send_signal(signal.SIGUSR1)
            ours.append((await kv.update("shared", lambda old: old + 1)).val)
        await self.finish("old", send=None)
        written = sorted(chain(ours, *json.loads(self.output("old").splitlines()[-1])))
        assert written == [*range(1, len(written) + 1)], written
        print("clients of both releases share a key across three regions", flush=True)
