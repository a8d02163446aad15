"""A client whose process is copied while it holds a lock. Both copies then take tickets.

Usage: ``python copied.py CA CERT KEY ADDRESS...``. Each copy prints a line with JSON: its tickets
for each key, and whether it still had the lock after the lease of the snapshot had run out.
"""

from __future__ import annotations

import ctypes
import json
import logging
import os
import re
import select
import socket
import ssl
import sys
from contextlib import suppress
from pathlib import Path

import trio

from paxoskv import LeaseLost, open_kv

TTL = 4.0


def copy_process() -> int:
    """Fork behind Python's back, as a snapshot does. Return the copy's pid, or 0 in the copy.

    The original keeps its connections. Those of the copy are broken, and it has its own epoll.
    """
    connections, polls = [], {}
    ports = Path("/proc/net/tcp").read_text().splitlines()[1:]
    tcp = {f"socket:[{line.split()[9]}]" for line in ports}
    for path in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor of this listing
            if (target := str(path.readlink())) in tcp:
                connections.append(int(path.name))
            elif "eventpoll" in target:
                details = Path("/proc/self/fdinfo", path.name).read_text()
                polls[int(path.name)] = re.findall(r"tfd: *(\d+) events: *(\w+)", details)
    if pid := ctypes.PyDLL(None).fork():
        return pid
    for descriptor in connections:
        broken, peer = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        with broken, peer:
            os.dup2(broken.fileno(), descriptor)
    for descriptor, watched in polls.items():
        with select.epoll() as own:
            for each, events in watched:
                own.register(int(each), int(events, 16))
            os.dup2(own.fileno(), descriptor)
    return 0


async def main(ca: str, cert: str, key: str, *addresses: str) -> None:
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    tickets: dict[str, list[int]] = {}
    holds = False
    async with open_kv(addresses, timeout=60, ssl_context=context) as kv:
        with suppress(LeaseLost):
            async with kv.lock("leader", ttl=TTL):
                pid = copy_process()
                lease_end = trio.current_time() + TTL
                for name in [f"ticket {number}" for number in range(10)] + ["tickets"] * 20:
                    with trio.CancelScope(shield=True):  # from the loss of the lock
                        tickets.setdefault(name, []).append(await kv.add(name))
                await trio.sleep_until(lease_end)
                holds = True
        if pid:
            os.waitpid(pid, 0)  # noqa: ASYNC222 - nothing else is left to do
        print(json.dumps({"tickets": tickets, "holds": holds}), flush=True)
        if not pid:
            os._exit(0)


if __name__ == "__main__":
    logging.getLogger("paxoskv").setLevel(logging.CRITICAL)  # the copy has no thread for the log
    trio.run(main, *sys.argv[1:])
