"""``paxoskv export`` never holds half of a transaction (R14)."""

from __future__ import annotations

from functools import partial

import pytest

from paxoskv._base.rights import Rights
from paxoskv.client.client import Client
from paxoskv.client.features import many
from paxoskv.tools.cli._client import ClientOptions
from tests.harness.clock import VirtualTime
from tests.tools.cli.shell import command

from .clusters import cluster, move

pytestmark = pytest.mark.no_lag

COINS = {f"bank/{letter}": 10 for letter in "abcz"}
AUDITOR = Rights(read=("bank/",))


@pytest.fixture
def export(monkeypatch):
    """Export two pages from a cluster in memory. After each first page, a coin moves."""
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_PAGE_KEYS", 2)
    monkeypatch.setattr("paxoskv.paxos.keyspace.MAX_COLUMN_KEYS", 2)
    read_page = Client.page

    def export(*, rights=None, limit=4, has_transacted=True):
        async def in_cluster(operation):
            async def page(self, prefix, after, **options):
                found = await read_page(self, prefix, after, **options)
                if prefix == "bank/" and not after:
                    await move(scene.kv, "bank/a", "bank/z")
                return found

            async with cluster(has_transacted=has_transacted) as scene:
                for key, val in COINS.items():
                    await scene.kv.put(key, val)
                monkeypatch.setattr(Client, "page", page)
                await operation(await scene.client(rights=rights))

        def call(_, operation):
            VirtualTime(monkeypatch).run(partial(in_cluster, operation), clock=None, instruments=[])

        monkeypatch.setattr(many, "MAX_PREFIX_KEYS", limit)
        monkeypatch.setattr(ClientOptions, "call", call)
        return command("export", "bank/", cluster=["member0:1"])

    return export


@pytest.mark.parametrize(
    "options", [{}, {"rights": AUDITOR}, {"limit": 3}, {"limit": 3, "rights": Rights(read=("",))}]
)
def test_r14_it_has_all_coins_by_a_read_or_by_a_backup(export, options):
    done = export(**options)
    assert (done.code, [line["key"] for line in done.json]) == (0, [*COINS])
    assert sum(line["val"] for line in done.json) == 40


def test_a_limited_certificate_is_told_how_to_export_more(export):
    done = export(rights=AUDITOR, limit=3)
    assert "over 3 keys; export longer prefixes, or use a certificate that may" in done.error
    assert done.code != 0
    assert done.json == [{"error": "this export is incomplete"}]


def test_r14_the_first_transaction_fails_an_export_that_expects_none(export):
    done = export(has_transacted=False)
    assert "first transaction came meanwhile; try again" in done.error
    assert done.code != 0
    assert done.json[-1] == {"error": "this export is incomplete"}
