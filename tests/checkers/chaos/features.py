"""The features that a run combines, and how a seed draws them."""

from __future__ import annotations

from collections.abc import Collection
from enum import StrEnum
from random import Random


class Feature(StrEnum):
    """Something that a run has or lacks. Acceptor faults and network faults are in every run."""

    TLS = "tls"
    TRIO = "trio"
    SYNC = "sync"
    ASYNCIO = "asyncio"
    TTLS = "ttls"
    LOCKS = "locks"
    KEY_WATCHES = "key-watches"
    PREFIX_WATCHES = "prefix-watches"
    LATENCY = "latency"  # links have unequal delays, also after the healing
    DROPS = "drops"  # established connections go silent for ever
    CLOSED_CLIENTS = "closed-clients"
    KILLED_CLIENTS = "killed-clients"
    RECONFIGURATION = "reconfiguration"
    STRAYS = "strays"  # acceptors of another cluster answer at the addresses of members
    METRICS = "metrics"  # a monitor scrapes the acceptors
    BACKUPS = "backups"
    MIRRORS = "mirrors"
    TRANSFERS = "transfers"  # import and export
    GATEWAYS = "gateways"  # HTTP clients use two gateways, which are killed and stopped
    VOLUMES = "volumes"  # members run by `start`, are bootstrapped, and lose their volumes
    TENANTS = "tenants"  # views call `add`, `children` and `delete_prefix`
    RIGHTS = "rights"  # with TLS: most clients, the backups and the gateways are limited
    PURGES = "purges"
    STANDBYS = "standbys"  # all members are far away, and writers pass a turn on by Await
    CLAIMS = "claims"  # the clients put jobs, and claim them
    GEOGRAPHY = "geography"  # members and clients stand in regions; other delays add to that
    LATE_WRITES = "late-writes"  # writes time out, and are settled once their version is dropped
    BANK = "bank"  # transactions move money between accounts, which plain calls use too
    AUDIT = "audit"  # the clients watch each other's writes with `every=True`
    LULLS = "lulls"  # long faults take turns, with pauses in which writes can bypass trio


Features = frozenset[Feature]

APIS = Feature.TRIO, Feature.SYNC, Feature.ASYNCIO
"""The kinds of clients. The client processes of a run take those that it has in turn."""

LIKELIHOOD = 0.65
"""Of each feature. It is above a half because bugs tend to need several features at once."""

LIKELIHOODS = dict.fromkeys(Feature, LIKELIHOOD) | {Feature.GEOGRAPHY: 0.3, Feature.LULLS: 0.3}
"""Two are rarer: far fewer calls fit into a run with a geography, and fewer faults into one with
lulls."""


def draw(seed: int, on: Collection[Feature] = (), off: Collection[Feature] = ()) -> Features:
    """Return the features of a seed. Forcing one on or off does not change how others are drawn.

    Raises:
        ValueError: all kinds of clients are forced off.
    """
    rng = Random(f"{seed} features")
    features = {each for each in Feature if rng.random() < LIKELIHOODS[each]}
    features = features.union(on).difference(off)
    if features.isdisjoint(APIS):
        allowed = [each for each in APIS if each not in off]
        if not allowed:
            raise ValueError(f"a run needs one of {', '.join(APIS)}")
        features.add(rng.choice(allowed))
    return frozenset(features)


def describe(features: Features) -> str:
    """Return which features a run has and which it lacks, in one line."""
    has = ", ".join(each for each in Feature if each in features)
    gaps = ", ".join(each for each in Feature if each not in features)
    return f"with {has}; without {gaps}" if gaps else f"with {has}"
