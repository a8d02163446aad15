"""Frames that members refuse: a certificate is renewed with other rights, or a client has a bug."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from random import Random

import trio

from paxoskv import Denied, ProtocolError, Unavailable
from paxoskv._base.rights import Rights
from paxoskv.client.client import Client

from .network import Network

INVALID = -2
"""A version that no request may name."""

REASONS = "has no right to send", "Settle is for clients with a limited", ", not -"
"""Why members may close connections. A client goes by the rights of its latest connection, and its
older ones may have others."""


async def send_nonsense(client: Client, key: str, rng: Random) -> None:
    """Make a call whose request is malformed. It shares its frame with any others."""
    with suppress(ProtocolError, Unavailable, Denied):
        if rng.random() < 0.5:
            await client.read(key, INVALID)
        else:
            await client.decide("set", key, INVALID, None)


async def renew(
    network: Network, hosts: Sequence[str], keys: Sequence[str], rng: Random, seconds: float
) -> None:
    """Change the rights of these hosts to these keys for so many seconds, and then restore them."""
    original, interval = dict(network.rights), rng.choice((0.05, 0.3))
    with trio.move_on_after(seconds):
        while True:
            await trio.sleep(rng.expovariate(1 / interval))
            host = rng.choice(hosts)
            rights = rng.choice([_narrow(keys, rng), original.get(host), None])
            _install(network, host, rights, rng, share=rng.choice((0.3, 1.0)))
    for host in hosts:
        _install(network, host, original.get(host), rng, share=1.0)


def _narrow(keys: Sequence[str], rng: Random) -> Rights:
    return Rights(rng.choice([(), ("",)]), (*(key for key in keys if rng.random() < 0.5),))


def _install(network: Network, host: str, rights: Rights | None, rng: Random, share: float) -> None:
    """Give a host's new connections these rights, and close a share of its open ones."""
    network.trace.note(host, "gets a certificate with the rights", rights)
    network.rights[host] = rights
    for stream in network.streams():
        if stream.host == host and rng.random() < share:
            stream.break_off()
            stream.lose()
