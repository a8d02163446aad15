"""An unreadable value is no dead end: errors name its key and the remedy, and the remedy works."""

import pickle
import re
from pathlib import Path

import pytest

from paxoskv import ProtocolError, open_kv
from paxoskv.member.backup.contents import KeyKind
from paxoskv.tools.transfer.holders import kind_of
from paxoskv.values import Encoded, encode_value
from tests.support.calls import LEASES, ON_THE_CLUSTER, calls_except
from tests.support.expiring import expiring

DAMAGED = Encoded(b"\x81\x01\x02")  # a list that has grown after its length was written
MARKED = Encoded(b"\x82\x67$consul")  # a list that has shrunk, with the mark of the gateway
ADVICE = r"^'k' version 0: .* damaged: replace it with put, or delete the key"
NEED_NO_VALUE = "put", "delete", "delete_prefix", "settle", "children", "compact", "purge", "mirror"
READS = calls_except(*ON_THE_CLUSTER, *LEASES, *NEED_NO_VALUE)


@pytest.mark.parametrize("name", READS)
async def test_the_error_names_the_key_and_the_remedy(autojump_clock, name):
    async with expiring() as (_, kv):
        await kv.put("shop/k", DAMAGED)
        with pytest.raises(ProtocolError, match=ADVICE) as raised:
            await READS[name](kv.namespaced("shop/"))
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


async def test_put_and_delete_repair_a_key(autojump_clock):
    async with expiring() as (members, writer), open_kv([members[0].address]) as kv:
        await writer.put("a", DAMAGED)
        await writer.put("b", DAMAGED, ttl=60)
        await writer.put("c/k", DAMAGED)
        assert await kv.delete_prefix("c/") == 1
        repaired = await kv.put("a", 1)
        assert (await kv.delete("b")).deleted
        assert [entry async for entry in writer.scan()] == [repaired]
        await kv.compact("a")
        assert await kv.history("a") == [repaired]


def test_a_backup_counts_a_damaged_value_as_data():
    assert kind_of("k", MARKED.data) is KeyKind.DATA


async def test_the_loop_of_the_manual_finds_all(autojump_clock, capsys):
    page = (Path(__file__).parents[2] / "docs/troubleshooting.md").read_text()
    loop = re.search(r"Find damaged values.*? as kv:\n(.*?)trio.run", page, re.DOTALL)[1]
    exec(f"import paxoskv\nasync def find(kv):\n{loop}", program := {})
    async with expiring() as (_, kv):
        for key, val in {"a/b": MARKED, "c": [1], "d": DAMAGED}.items():
            await kv._client.decide("set", key, 0, encode_value(val))
        await program["find"](kv)
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["'a/b'", "'d'"]


@pytest.mark.parametrize("head", [b"\xa2", b"\xc0"], ids=["a key twice", "no datetime"])
async def test_the_error_quotes_nothing_of_the_value(autojump_clock, head):
    async with expiring() as (_, kv):
        await kv._client.decide("set", "k", 0, head + 2 * (encode_value("secret" * 50_000) + b"\1"))
        with pytest.raises(ProtocolError, match=ADVICE) as raised:
            await kv.get("k")
    assert "secret" not in str(raised.value)
