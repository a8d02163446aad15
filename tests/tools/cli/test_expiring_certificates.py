"""`paxoskv status` warns of the certificates that it can see, and changes nothing else."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from bench.harness.certificates import certify, make_ca
from paxoskv.net.tls import Certificates
from tests.rights.clusters import members_with

from .shell import command

pytestmark = pytest.mark.real_time

LAST_DAY, FRESH = (-364, 1), (-1, 365)


async def status(members, admin):
    """Return the warnings, and the addresses. All members must be reported as up."""
    certificates = [Certificates(each.ca, each.cert, each.key, "127.0.0.1") for each in members]
    async with members_with(*certificates) as (_, addresses):
        words = "status", "--all", "--timeout", "60", *admin.options
        done = await trio.to_thread.run_sync(partial(command, *words, cluster=addresses))
    assert (done.code, [each["up"] for each in done.json]) == (0, [True] * len(members))
    assert "expir" not in str(done.json)
    return [line for line in done.error.splitlines() if "expir" in line], addresses


async def test_only_the_member_whose_certificate_is_due_is_named(tmp_path):
    ca = make_ca(tmp_path, "ca")
    lifetimes = {"fresh": FRESH, "old": LAST_DAY, "short-lived": (-0.5, 0.5)}
    members = [certify(ca, name, days=days) for name, days in lifetimes.items()]
    (warning,), addresses = await status(members, certify(ca, "admin"))
    assert f"the certificate 'old' of {addresses[1]} expires at " in warning


async def test_the_certificate_of_the_command_itself_is_named(tmp_path):
    ca = make_ca(tmp_path, "ca")
    admin = certify(ca, "admin", days=LAST_DAY)
    (warning,), _ = await status([certify(ca, "member")], admin)
    assert f"the certificate 'admin' in {admin.cert} expires at " in warning


async def test_a_root_ca_is_named_once_for_all_members(tmp_path):
    ca = make_ca(tmp_path, "root", days=LAST_DAY)
    admin = certify(ca, "admin")
    (warning,), _ = await status([certify(ca, "member")] * 3, admin)
    assert f"the certificate 'root' in {admin.ca} expires at " in warning


async def test_an_intermediate_ca_that_only_a_member_presents_is_named(tmp_path):
    root = make_ca(tmp_path, "root")
    member = certify(make_ca(tmp_path, "intermediate", root, LAST_DAY), "member")
    (warning,), (address,) = await status([member], certify(root, "admin"))
    assert f"the certificate 'intermediate' of {address} expires at " in warning
