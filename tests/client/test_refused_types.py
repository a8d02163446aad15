"""An error that refuses a type names its module, because numpy's ``bool`` is not Python's."""

from __future__ import annotations

import pytest

import paxoskv
from paxoskv.limits import MAX_WEAK_KEYS
from tests.support.expiring import expiring

FOREIGN = type("bool", (), {"__module__": "numpy"})()

CALLS = {
    "value": lambda kv, bad: kv.put("a", {"passed": [bad]}),
    "key of a dict": lambda kv, bad: kv.put("a", {bad: 1}),
    "key of a large dict": lambda kv, bad: kv.put("a", dict.fromkeys([bad, *MANY])),
    "key": lambda kv, bad: kv.get(bad),
    "keys": lambda kv, bad: kv.get_many(bad),
    "prefix": lambda kv, bad: kv.delete_prefix(bad),
    "version": lambda kv, bad: kv.set("a", bad, 1),
    "versions": lambda kv, bad: kv.watch_prefix("a", after=bad),
    "switch": lambda kv, bad: kv.set("a", 0, 1, exclusive=bad),
    "ttl": lambda kv, bad: kv.put("a", 1, ttl=bad),
    "amount": lambda kv, bad: kv.add("a", bad),
    "function": lambda kv, bad: kv.update("a", bad),
    "result": lambda kv, bad: kv.modify("a", lambda _: bad),
    "error": lambda kv, bad: kv.settle(bad),
    "owner": lambda kv, bad: kv.lock("a", owner=bad),
    "delay": lambda kv, bad: kv.claim("a", retry_delay=bad),
    "address": lambda _, bad: paxoskv.sync.connect([bad]),
    "rng": lambda _, bad: paxoskv.sync.connect("127.0.0.1:1", rng=bad),
    "backoff": lambda _, bad: paxoskv.sync.connect("127.0.0.1:1", backoff=bad),
    "ssl_context": lambda _, bad: paxoskv.sync.connect("127.0.0.1:1", ssl_context=bad),
}
MANY = [*map(str, range(MAX_WEAK_KEYS))]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("bad", "name"), [(FOREIGN, r"numpy\.bool"), (1j, "complex")], ids=["foreign", "built-in"]
)
async def test_a_refusal_names_the_module_unless_the_type_is_built_in(call, bad, name):
    async with expiring() as (_, kv):
        with pytest.raises((TypeError, ValueError), match=f"(not|is a|of type) {name}"):
            await CALLS[call](kv, bad)
