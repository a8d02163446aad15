"""A client of an earlier release, while some members are short of disk space.

Usage: ``python short_client.py COUNT ADDRESS...``, first with one short member, and then with all.
"""

import sys

import trio

import paxoskv


async def main(count: str, *addresses: str) -> None:
    async with paxoskv.open_kv(addresses, timeout=30) as kv, kv.lock("short/lock", ttl=6):
        if count == "1":
            await kv.put("short/key", 1)
        else:
            async with paxoskv.open_kv(addresses, timeout=3) as writer:
                try:
                    outcome = str(await writer.put("short/key", 2))
                except paxoskv.Unavailable as error:
                    outcome = str(error)
            assert "no disk space" in outcome, outcome
            assert (await kv.get("short/key")).val == 1
            await kv.delete("short/key")
        version = (await kv.get("short/lock")).ver
        assert not (await anext(kv.watch("short/lock", version))).deleted, "it was not renewed"


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
