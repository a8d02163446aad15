"""Bugs in the calls for applications, and in watches, backups, imports and gateways."""

from __future__ import annotations

from paxoskv import KV, NoSpace, Unavailable
from paxoskv.client import namespace
from paxoskv.client._space import may_lack_space
from paxoskv.client.client import Client
from paxoskv.client.features.following import ClientPrefixWatch
from paxoskv.client.features.local_copy import LocalCopy
from paxoskv.client.links.link import Link
from paxoskv.client.rounds.driver import Rounds
from paxoskv.member.backup.online import _SnapshotAttempt
from paxoskv.member.jobs import settling
from paxoskv.member.storage.keys import Keys
from paxoskv.paxos.requests import ACCEPT, KIND
from paxoskv.paxos.tops import Tops
from paxoskv.tools.gateway import _listings
from paxoskv.tools.transfer.importing import Importer
from tests.checkers.chaos import broken_gateway
from tests.support.breaks import replacement

from .table import DENIED, NOT_CHOSEN, STALE, Runs, add, bug, do_nothing

APPLICATIONS = Runs("calls+applications", 4.0, brief=False, seeds=60)
WATCHES = Runs("calls", 3.0, brief=False, seeds=100)
NO_SPACE = Runs("calls", 3.0, ["short of space"], brief=False, seeds=60)

GATEWAYS = Runs("gateways", 5.0, ("stop", "one way"), brief=False, seeds=60)
"""With more kinds of faults, the clients get too little done."""

BUSY_LISTINGS = GATEWAYS.but(setup=[replacement(_listings, "_STRICT_SCANS", 1)])
"""Each listing counts as busy. Otherwise three scans in a row must differ first, which is rare."""

for _name, (_patch, _violation) in broken_gateway.BREAKS.items():
    _runs = BUSY_LISTINGS if "busy listing" in _name else GATEWAYS
    add(f"in a gateway {_name}", _patch, _runs, _violation)


@bug(KV, "create", APPLICATIONS, "created over")
def create_is_not_atomic(right):
    async def broken(self, key, val):
        return await (right if await self.get(key) else KV.put)(self, key, val)

    return broken


@bug(KV, "get_many", APPLICATIONS, STALE)
def get_many_is_stale(right):
    async def broken(self, keys):
        cached = vars(self).setdefault("cached", {})
        cached |= await right(self, [key for key in keys if key not in cached])
        return {key: cached[key] for key in keys if key in cached}

    return broken


@bug(Keys, "scan_some", APPLICATIONS, STALE)
def a_page_lacks_a_listed_key(right):
    return lambda self, names: right(self, names[1:])


@bug(namespace, "full_key", APPLICATIONS, NOT_CHOSEN)
def a_namespace_is_not_added(_):
    return lambda _, key: key


@bug(Client, "append", Runs("locks+tenants", 4.0, seeds=60), "counts twice")
def a_batch_of_additions_is_sent_again(right):
    async def broken(self, name, *args, **options):
        while True:
            try:
                return await right(self, name, *args, **options)
            except Unavailable:
                if name != "add":
                    raise
                options = {}

    return broken


@bug(Tops, "allow", Runs("resets", 4.0, seeds=30), r"^not newer than .* add\(")
def r7_an_addition_ignores_a_reset_above_a_gap(_):
    return lambda *_: True


@bug(Rounds, "perform", NO_SPACE, f"{DENIED}|{STALE}")
def r7_a_call_is_refused_for_space_after_its_proposal(right):
    async def broken(rounds, call):
        done = await right(rounds, call)
        if call.first[KIND] == ACCEPT and may_lack_space(rounds._cluster):
            raise NoSpace("too late")
        return done

    return broken


@bug(LocalCopy, "_apply", APPLICATIONS.but(work="locks+applications"), "lacks version")
def a_mirror_keeps_deleted_keys(right):
    return lambda self, key, latest: None if latest is None else right(self, key, latest)


@bug(ClientPrefixWatch, "is_complete", APPLICATIONS, "lacks version")
def a_mirror_begins_empty(_):
    return True


@bug(settling, "_look", WATCHES, "does not see version")
def no_version_is_settled_for_a_watch(_):
    return do_nothing


@bug(ClientPrefixWatch, "_needs_look_up", WATCHES, "sees Entry.* after Entry")
def a_watch_trusts_a_value_that_may_be_deleted_by_now(_):
    return lambda *_: False


@bug(Link, "unsubscribe", Runs("locks", 1.0, (), brief=False, seeds=1), r"still has \d+ watches")
def a_watch_stays_at_an_acceptor(_):
    return lambda *_, **__: None


@bug(_SnapshotAttempt, "_copy_keys", Runs("calls+backups", 4.0, seeds=50), "chosen before it began")
def a_backup_overlooks_votes(_):
    return do_nothing


@bug(Importer, "_write", Runs("calls+changes+transfers", 4.0, seeds=50), "an import has replaced")
def an_import_does_not_compare_and_set(_):
    async def broken(self, client, key, value):
        decision = self._decide(key, value, await client.get(key))
        if isinstance(decision.value, bytes):
            await client.append("put", key, lambda _: value)
        return decision

    return broken
