"""Directories of members that have survived, with what a test has told them."""

from __future__ import annotations

from contextlib import closing
from hashlib import sha256

import trio

from paxoskv._base.identity import Address, Epoch
from paxoskv.member.acceptor.host import Host
from paxoskv.member.storage.creation import init_cluster, init_newcomer
from paxoskv.member.storage.directory import hold_directory
from paxoskv.paxos.messages import (
    Commit,
    Instance,
    Proposal,
    ProposalId,
)
from paxoskv.wire.codec import to_array
from paxoskv.wire.frames import requests_payload

ME = b"m" * 16


def new_directories(base, count=3):
    return init_cluster(base, [Address("127.0.0.1", port + 1) for port in range(count)])


def newcomers(first, count):
    """Return new directories of a member's cluster, and an epoch in which they have replaced it."""
    with hold_directory(first) as held:
        cluster, epoch = held.identity.cluster, held.identity.first_epoch
    paths, members = [first.parent / f"new-{number}" for number in range(count)], ()
    for port, path in enumerate(paths, 10):
        init_newcomer(path, Address("127.0.0.1", port), cluster, epoch)
        with hold_directory(path) as held:
            members += held.identity.members
    return paths, Epoch(2, members)


async def fill(path):
    with hold_directory(path) as held, closing(held.disk()) as disk:
        host = Host(held.identity, disk)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(host.run_maintenance)
            await host.mark_filled()
            nursery.cancel_scope.cancel()


def proposal(letter):
    return Proposal(ProposalId(ME, ord(letter)), letter.encode())


def chosen(key, ver, letter):
    return Commit(Instance(key, ver), proposal(letter).id, proposal(letter))


async def deliver(path, *requests, then=None):
    """Let an acceptor answer requests and enter an epoch, and stop it as a kill would."""
    with hold_directory(path) as held, closing(held.disk()) as disk:
        host = Host(held.identity, disk)
        host.answer(ME, requests_payload(0, [to_array(each, ME) for each in requests]))
        if then is not None:
            host.enter(then)
        await host.durable()


def fingerprint(base):
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and sha256(path.read_bytes()).digest())
        for path in base.rglob("*")
    }


async def attest(path, to):
    """Start an acceptor, and let another keep its attestation."""
    with hold_directory(path) as held, closing(held.disk()) as disk:
        attestation = Host(held.identity, disk).witness.history.attest()
    with hold_directory(to) as other, closing(other.disk()) as disk:
        host = Host(other.identity, disk)
        await host.keep_attestation(held.identity.acceptor, attestation)
        await host.durable()
