"""The rules of leases, expiry and locks, broken on purpose for the model and the simulation."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from paxoskv import KV, Entry, kv, leases
from paxoskv.acceptor import expiry
from paxoskv.acceptor._expiring import Expiring
from paxoskv.acceptor.host import Host
from paxoskv.locks import Held, _held
from paxoskv.locks._lock import _Place
from paxoskv.storage.keys import Keys
from tests.paxos.breaks import Break, replaces

BREAKS: Final[dict[str, Break]] = {}
"""All breaks, by their names."""

_replaces = partial(replaces, BREAKS)


def _from_now(entry: Entry) -> Entry:
    return replace(entry, until=leases.now() + leases.RELIABLE * entry.ttl)


# --- for how long an owner relies ----------------------------------------------------------


@_replaces(leases, "RELIABLE")
def _too_little_is_left_for_clocks_that_differ(_: Any) -> Any:
    return 0.92


@_replaces(Held, "_rely")
def _the_time_counts_from_the_answer(right: Any) -> Any:
    return lambda self, entry: right(self, _from_now(entry))


@_replaces(KV, "set")
def _the_time_counts_from_a_repeat(right: Any) -> Any:
    async def broken(self: KV, *args: Any, ttl: float) -> Entry:
        until = leases.now() + leases.RELIABLE * ttl
        return replace(await right(self, *args, ttl=ttl), until=until)

    return broken


@_replaces(kv, "alike")
def _a_set_compares_lease_bytes(_: Any) -> Any:
    return lambda value, other: value == other


@_replaces(Held, "_watch_clock")
def _a_block_goes_on_while_its_renewal_waits(_: Any) -> Any:
    return lambda self: None


@_replaces(_held, "RENEWED")
def _nothing_is_renewed_in_time(_: Any) -> Any:
    return 1.0


# --- what acceptors delete -----------------------------------------------------------------


@_replaces(Expiring, "_count_time")
def _acceptors_overlook_new_lease_bytes(right: Any) -> Any:
    def broken(self: Expiring, name: str, key: Any) -> bool:
        chosen = key.register(key.latest).chosen if name in self else None
        return bool(chosen and chosen.value) or right(self, name, key)

    return broken


@_replaces(Expiring, "_count_time")
def _acceptors_count_from_the_time_of_the_writer(right: Any) -> Any:
    def broken(self: Expiring, name: str, key: Any) -> bool:
        if right(self, name, key):
            lease, _, due = self._leases[name]
            self._leases[name] = lease, int.from_bytes(lease[:8]) / 1e9, due
        return right(self, name, key)

    return broken


@_replaces(expiry, "_delete")
def _a_tombstone_takes_any_later_version(right: Any) -> Any:
    async def broken(host: Host, client: Any, name: str) -> None:
        while name in host.expiring:
            await right(host, client, name)

    return broken


@_replaces(Keys, "may_expire")
def _a_restart_forgets_what_expires(_: Any) -> Any:
    return lambda self, after, most: []


@_replaces(Host, "matters")
def _votes_of_dead_owners_are_not_settled(_: Any) -> Any:
    return lambda self, key, ver: False


# --- the line ------------------------------------------------------------------------------


@_replaces(_Place, "_watch")
def _who_is_first_has_the_lock_without_a_write(right: Any) -> Any:
    async def broken(self: _Place, *args: Any) -> None:
        await right(self, *args)
        if self._me in self._line:
            self._entry = self._written = _from_now(self._entry)

    return broken


@_replaces(_Place, "_take")
def _a_take_does_not_look_who_is_first(_: Any) -> Any:
    return lambda self, val: [self._me, *[each for each in val or [] if each != self._me]]


@_replaces(_Place, "_write")
def _a_take_keeps_the_lease_bytes(right: Any) -> Any:
    return lambda self, function, renew=True: right(self, function, renew=False)


@_replaces(_Place, "_write")
def _who_joins_or_gives_up_makes_new_lease_bytes(right: Any) -> Any:
    return lambda self, function, renew=True: right(self, function)


@_replaces(kv, "leased")
def _who_joins_copies_the_lease_bytes_but_not_the_ttl(right: Any) -> Any:
    at = leases._SEALED_FROM
    return lambda value, ttl, old=None: right(value, ttl)[:at] + right(value, ttl, old)[at:]


@_replaces(_Place, "_join")
def _who_comes_last_is_served_next(right: Any) -> Any:
    def broken(self: _Place, val: Any) -> Any:
        *line, me = right(self, val)
        return [*line[:1], me, *line[1:]]

    return broken


@_replaces(_held, "FREE_PATIENCE")
def _a_block_frees_nothing(_: Any) -> Any:
    return 0.0


@_replaces(Held, "__init__")
def _the_token_is_the_length_of_the_line(right: Any) -> Any:
    def broken(self: Held, what: str, entry: Entry) -> None:
        right(self, what, replace(entry, ver=len(entry.val) - 1))

    return broken
