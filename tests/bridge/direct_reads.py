"""A site for the tests of direct reads."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import trio

from paxoskv import sync
from paxoskv._base.identity import Address, new_cluster
from paxoskv._base.tasks import background_nursery
from paxoskv._bridge import direct
from paxoskv._bridge.portal import Portal
from paxoskv.member.acceptor.host import Host
from paxoskv.member.server.server import Server
from paxoskv.member.storage.keys import Memory
from tests.checkers.chaos.proxy import open_proxy
from tests.support.waiting import until

from .interrupts import PATIENCE

EAGER = {"INTERVAL": 0.02, "MIN_CALL_RATE": 0, "FIRST_DELAY": 0.0, "MIN_WAIT": 5, "MAX_WAIT": 10}


class Site:
    """Members behind proxies, in a thread of their own."""

    def __init__(self, portal, n, encrypt):
        self._portal, self._encrypt = portal, encrypt
        self.proxies = [self.proxy() for _ in range(n)]
        self.identities = new_cluster([Address(*each.address) for each in self.proxies])
        self.servers = [*map(self.serve, self.proxies, self.identities)]
        self.addresses = [str(each.address) for each in self.identities]

    def run(self, function):
        return sync._call(self._portal, lambda _: function())

    def call(self, function, *args):
        async def call():
            return function(*args)

        return self.run(call)

    def proxy(self):
        proxy = self.run(open_proxy)
        self.call(self._portal.inner.start_soon, proxy.run)
        return proxy

    def serve(self, proxy, identity):
        """Let the new connections of a proxy lead to an empty acceptor."""
        listeners = self.run(partial(trio.open_tcp_listeners, 0, host="127.0.0.1"))
        server = Server(self.call(Host, identity, Memory()), encrypt=self._encrypt)
        self.run(partial(self._portal.inner.start, server.serve, listeners))
        proxy.port = listeners[0].socket.getsockname()[1]
        return server

    def responses(self, traffic, *members):
        for member in members:
            self.call(setattr, self.proxies[member].back, "traffic", traffic)

    def connections(self):
        return [each.statistics().connections for each in self.servers]

    def client(self, timeout=PATIENCE, **options):
        return sync.open_kv(self.addresses, timeout=timeout, **options)


@contextmanager
def open_site(n=3, encrypt=None):
    portal = Portal(background_nursery())
    try:
        yield Site(portal, n, encrypt)
    finally:
        portal.end()
        portal.join()


def rounds(kv):
    return kv._inner._whole.rounds


def is_direct(kv, key="k"):
    before = rounds(kv).count
    kv.get(key)
    return rounds(kv).count == before


def warm_up(kv):
    direct.INTERVAL = EAGER["INTERVAL"]
    until(lambda: is_direct(kv), 0.002)


def settle(kv):
    """Wait until reads are direct, and let them all be so from then on."""
    warm_up(kv)
    direct.INTERVAL = 600
    until(lambda: is_direct(kv))


def unhurried(kv):
    """During a block, let each write wait until the portal thread is idle.

    A direct write leaves some work to that thread. On a busy machine, the next write may come
    before the thread has had its turn, and then rightly uses trio.
    """
    write = kv._reader.write

    def when_idle(*args):
        until(lambda: kv._portal.is_idle, 0.0001)
        return write(*args)

    return patch.object(kv._reader, "write", when_idle)


@contextmanager
def without_trio(kv):
    before = rounds(kv).count
    with unhurried(kv):
        yield
    assert rounds(kv).count == before
