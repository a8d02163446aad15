"""Clients follow their certificate files, and members show what needs an operator."""

from __future__ import annotations

import asyncio
import pickle
import time
from contextlib import suppress
from functools import partial
from shutil import copy

import pytest
import trio

from bench.harness.certificates import DAY, certify, install, make_ca
from bench.harness.cluster import PAXOSKV
from paxoskv import Denied, ProtocolError, aio, open_kv, sync
from paxoskv._base.environment import TLS_VARIABLES
from paxoskv._base.tasks import background_nursery
from tests.conftest import needs_openssl
from tests.member.monitoring.scraping import scrape
from tests.support import waiting
from tests.tools.cli.shell import command

from .clusters import tls_member

pytestmark = needs_openssl

DUE = -300, 1

eventually = partial(waiting.eventually, interval=0.05)  # a scrape takes milliseconds


@pytest.fixture
def issue(tmp_path):
    """Make both CAs. Return a function that puts a new certificate into the client's files."""
    ca, clients = make_ca(tmp_path, "ca"), make_ca(tmp_path, "client-ca")
    certify(ca, "127.0.0.1")

    def issue(name, prefix="app/", days=(-1, 365), signer=clients):
        if prefix is None:
            files = certify(ca, name, days=days)
        else:
            files = certify(signer, name, address=f"URI:paxoskv:write:{prefix}", days=days)
        return install(tmp_path / "li:ve", files._replace(ca=ca.ca))

    return issue


@pytest.fixture
async def member(tmp_path, issue, monkeypatch):
    """A member, and the variables that lead to it."""
    monkeypatch.setattr("paxoskv.net.tls._FILE_CHECK_INTERVAL", 0.02)
    monkeypatch.setattr("paxoskv.net.tls._FILES_SETTLED", 0.04)
    monkeypatch.chdir(tmp_path)
    for name, file in zip(TLS_VARIABLES, issue("first", days=DUE), strict=True):
        monkeypatch.setenv(name, str(file.relative_to(tmp_path)))
    async with tls_member(tmp_path) as member:
        monkeypatch.setenv("PAXOSKV_CLUSTER", member.address)
        yield member


def metrics(member):
    return scrape(member.server, None, member.certificates).samples


def due(member):
    """Return the connected clients, with 1 for each that is due for renewal."""
    name, found = "client_certificate_expires_soon:", metrics(member)
    return {each.removeprefix(name): found[each] for each in found if each.startswith(name)}


@pytest.mark.real_time
async def test_open_kv_reads_the_variables_only_without_addresses(member, monkeypatch):
    async def on_asyncio():
        async with aio.open_kv(timeout=60) as kv:
            await kv.add("app/n")

    def in_thread():
        asyncio.run(on_asyncio())
        with sync.open_kv(timeout=60) as kv, pickle.loads(pickle.dumps(kv)) as other:
            other.add("app/n")

    await trio.to_thread.run_sync(in_thread)
    async with open_kv(timeout=60) as kv:
        assert await kv.add("app/n") == 3
    async with open_kv(timeout=60, ssl_context=member.context("127.0.0.1")) as kv:
        await kv.put("anywhere", 1)
    async with open_kv([member.address], timeout=60) as kv:
        with pytest.raises(ProtocolError, match="only clients with TLS"):
            await kv.get("app/n")
    monkeypatch.delenv("PAXOSKV_KEY")
    for opener in open_kv, sync.open_kv, aio.open_kv:
        with pytest.raises(ValueError, match="all three"):
            opener()


@pytest.mark.heavy
@pytest.mark.real_time  # a certificate expires
@pytest.mark.parametrize("prefix", ["app/", None], ids=["limited", "full"])
async def test_a_renewal_ends_the_alert_and_costs_no_lock_and_no_call(
    member, issue, monkeypatch, prefix
):
    issue("old", prefix, DUE)
    async with open_kv(timeout=60) as kv, kv.lock("app/lock", ttl=60):
        monkeypatch.chdir("/")
        assert due(member) == {"old": 1}
        end = metrics(member)["client_certificate_expiry_timestamp_seconds:old"]
        assert end == pytest.approx(time.time() + DAY, abs=120)
        issue("new", prefix)
        total = 0
        with trio.fail_after(20):
            while due(member) != {"new": 0}:
                total += 1
                assert await kv.add("app/n") == total
    await eventually(lambda: not due(member))


async def test_changed_rights_reach_open_connections(member, issue, caplog):
    issue("full", None)
    async with open_kv(timeout=60) as kv:
        await kv.put("b", 1)
        for allowed, denied in "ab", "ba":
            issue(allowed, allowed)
            await eventually(lambda name=allowed: due(member) == {name: 0})
            while True:  # until the client has read the greeting
                await trio.sleep(0.01)  # a call that the client itself denies does not yield
                with suppress(Denied):
                    await kv.put(allowed, 1)
                    break
            with pytest.raises(Denied):
                await kv.put(denied, 1)
    assert caplog.text.count("open connections keep the previous rights") == 2


@pytest.mark.real_time
async def test_a_new_connection_does_not_wait_for_the_files_to_be_polled(
    member, issue, monkeypatch
):
    monkeypatch.setattr("paxoskv.net.tls._FILE_CHECK_INTERVAL", DAY)
    issue("expired", days=(-2, -1))
    kv = sync.connect(timeout=60)
    issue("new")
    await trio.to_thread.run_sync(kv.put, "app/k", 1)
    await trio.to_thread.run_sync(kv.close)


async def test_files_that_do_not_work_cost_no_connection(member, issue, tmp_path, caplog):
    opening = open_kv(timeout=60)
    copy(tmp_path / "first.key", issue("half").key)
    async with opening as kv:
        await kv.put("app/k", 1)
        assert "keeps certificates from before" in caplog.text
        issue("stranger", signer=make_ca(tmp_path, "unknown"))
        await eventually(lambda: "keeps the previous certificate and its rights" in caplog.text)
        await kv.put("app/k", 2)
        assert due(member) == {"first": 1}


async def test_a_client_leaves_members_whose_ca_it_no_longer_trusts(member, tmp_path):
    async with open_kv(timeout=60) as kv:
        await kv.put("app/k", 1)
        copy(make_ca(tmp_path, "other").ca, tmp_path / "li:ve/ca.pem")
        await eventually(lambda: not due(member))
        with pytest.raises(ProtocolError, match="not accepted here"):
            await kv.put("app/k", 2)


async def test_a_rejected_file_shows_until_it_is_put_back(member, tmp_path, caplog):
    file = tmp_path / "client-ca.pem"
    good = file.read_text()
    async with background_nursery() as nursery:
        nursery.start_soon(member.certificates.watch)
        file.write_text(good + good[:200])
        await eventually(lambda: metrics(member)["certificate_reload_failed"])
        assert f"line {len(good.splitlines()) + 1} of {file} is damaged" in caplog.text
        async with open_kv(timeout=60) as kv:
            await kv.put("app/k", 1)
        file.write_text(good)
        await eventually(lambda: not metrics(member)["certificate_reload_failed"])


async def test_the_metric_keeps_the_most_urgent_clients(member, issue, monkeypatch, caplog):
    monkeypatch.setattr("paxoskv.member.monitoring._metrics.MAX_NAMES", 1)
    issue("brief", days=(-0.1, 0.1))
    async with member.client("brief") as one, member.client("first") as two:
        for kv in one, two:
            await kv.get("app/k")
        assert due(member) == {"first": 1}
    assert "renew it (it may write 'app/')" in caplog.text


@pytest.mark.processes
async def test_a_running_command_follows_its_files(member, issue):
    async with background_nursery() as nursery:
        await nursery.start(trio.run_process, [*PAXOSKV, "watch", "app/k", "--timeout=60"])
        await eventually(lambda: due(member) == {"first": 1})
        issue("new")
        await eventually(lambda: due(member) == {"new": 0})


@pytest.mark.parametrize("option", ["--ca", "--client-ca"])
def test_a_repeated_option_names_the_file_that_it_ignores(tmp_path, option):
    error = command("serve", str(tmp_path), option, "a.pem", option, "b.pem").error
    assert f"{option} takes one file, so it uses b.pem and ignores a.pem" in error
