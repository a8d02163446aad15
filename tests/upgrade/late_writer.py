"""Adds to a counter until the members drop versions, and sets one of those. Both releases run this.

Usage: ``python -I late_writer.py KEY COUNT ADDRESS...``.
"""

import sys

import trio

from paxoskv import Compacted, open_kv


async def main(key: str, count: str, *addresses: str) -> None:
    async with open_kv(addresses, timeout=60) as kv:
        for _ in range(int(count)):
            await kv.update(key, lambda value: value + 1)
        try:
            await kv.set(key, 1, "late")
        except Compacted:
            return
    sys.exit("the version was not dropped")


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
