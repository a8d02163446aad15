"""The features. Each function returns how many keys, calls or changes had the right result."""

from __future__ import annotations

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from threading import Timer
from typing import Any, Final, Literal, NamedTuple

import paxoskv
from paxoskv import KV, Entry, sync
from paxoskv.limits import MAX_TRANSACTION_KEYS

from .interfaces import Command, Gateway

WATCH_DELAY: Final = 0.005
"""Seconds before a watched key changes. A watcher that came after the change would only read."""

BUSY_KEYS: Final = 4
"""How many keys share the changes for a watch that skips none."""


@dataclass
class Data:
    """The keys with a prefix and their values. ``writer`` changes the key of a watch."""

    prefix: str
    values: dict[str, Any]
    writer: sync.KV

    def __post_init__(self) -> None:
        self.first = next(iter(self.values))
        self.texts = {key: json.dumps(val) for key, val in self.values.items()}

    def changes(self) -> dict[str, list[str]]:
        """Return a few busy keys, each with the keys whose values it gets after its version 0."""
        hosts = [*self.values]
        return {key: hosts[number::BUSY_KEYS] for number, key in enumerate(hosts[:BUSY_KEYS])}

    def change_soon(self, host: str) -> None:
        """Give the first key the value of the key ``host``."""
        Timer(WATCH_DELAY, self.writer.put, [self.first, self.values[host]]).start()


async def _get(kv: KV, data: Data) -> int:
    entries = [await kv.get(key) for key in data.values]
    return sum(entry is not None and entry.val["host"] == entry.key for entry in entries)


async def _get_many(kv: KV, data: Data) -> int:
    return sum(entry.val["host"] == key for key, entry in (await kv.get_many(data.values)).items())


async def _get_prefix(kv: KV, data: Data) -> int:
    found = await kv.get_many(prefix=data.prefix)
    return sum(entry.val["host"] == key for key, entry in found.items())


async def _scan(kv: KV, data: Data) -> int:
    return sum([entry.val["host"] == entry.key async for entry in kv.scan(data.prefix)])


async def _keys(kv: KV, data: Data) -> int:
    return sum([key in data.values async for key in kv.children(data.prefix)])


async def _mirror(kv: KV, data: Data) -> int:
    async with kv.mirror(data.prefix) as mirror:
        return sum(val["host"] == key for key, val in mirror.items())


async def _watch_prefix(kv: KV, data: Data) -> int:
    watch = kv.watch_prefix(data.prefix)
    return len({(await anext(watch)).val["host"] for _ in data.values})


async def _put(kv: KV, data: Data) -> int:
    return sum([(await kv.put(key, val)).key == key for key, val in data.values.items()])


async def _transact(kv: KV, data: Data) -> int:
    def copy(seen: Mapping[str, Entry]) -> dict[str, paxoskv.Put]:
        return {key + end: paxoskv.Put(seen[key].val) for key in seen for end in ("", "+")}

    return sum([len(await kv.transact([key, f"{key}+"], copy)) == 2 for key in data.values])


async def _lock(kv: KV, data: Data) -> int:
    tokens = set()
    for _ in data.values:
        async with kv.lock(data.first) as held:
            tokens.add(held.token)
    return len(tokens)


async def _claim(kv: KV, data: Data) -> int:
    done = set()
    for _ in data.values:
        async with kv.claim(data.prefix) as job:
            done.add(job.entry.val["host"])
    return len(done)


async def _watch(kv: KV, data: Data) -> int:
    watch, right = kv.watch(data.first, 0), 0
    for key in data.values:
        data.change_soon(key)
        right += (await anext(watch)).val["host"] == key
    return right


async def _watch_every(kv: KV, data: Data) -> int:
    right = 0
    for key, hosts in data.changes().items():
        watch = kv.watch(key, 0, every=True)
        right += sum([(await anext(watch)).val["host"] == host for host in hosts])
    return right


async def _watch_prefix_every(kv: KV, data: Data) -> int:
    hosts = {key: iter(each) for key, each in data.changes().items()}
    watch = kv.watch_prefix(data.prefix, dict.fromkeys(hosts, 0), every=True)
    entries = [await anext(watch) for _ in data.values]
    return sum(entry.val["host"] == next(hosts[entry.key]) for entry in entries)


def _command_watch_every(command: Command, data: Data) -> int:
    return sum(
        command.run("watch", key, "--every", "--after=0", f"--limit={len(hosts)}").count('"host"')
        for key, hosts in data.changes().items()
    )


def _command_watch_prefix(command: Command, data: Data) -> int:
    limit = f"--limit={len(data.values)}"
    return command.run("watch", "--prefix", data.prefix, limit).count("\n")


def _command_watch(command: Command, data: Data) -> int:
    data.change_soon(data.first)
    return command.spawn("watch", data.first, "--after=0", "--limit=1").count("\n")


def _command_backup(command: Command, _: Data) -> int:
    with TemporaryDirectory() as folder:
        (live,) = re.findall(r"([\d,]+) live key", command.run("backup", f"{folder}/backup"))
    return int(live.replace(",", ""))


def _command_import(command: Command, data: Data) -> int:
    lines = "".join(f'{{"key":"{key}","val":{text}}}\n' for key, text in data.texts.items())
    return int(json.loads(command.run("import", "-", stdin=lines))["created"])


def _command_delete(command: Command, data: Data) -> int:
    return int(json.loads(command.run("delete", "--prefix", data.prefix))["deleted"])


def _command_transact(command: Command, data: Data) -> int:
    puts = [
        word for end in ("", "+") for word in ("--put", data.first + end, data.texts[data.first])
    ]
    return command.spawn("transact", "--if", data.first, "0", *puts).count('"host"') // 2


def _txn(gateway: Gateway, verb: str, keys: Iterable[str], value: str = "") -> int:
    fields = {"Verb": verb, "Value": b64encode(value.encode()).decode()}
    operations = [{"KV": {"Key": key, **fields}} for key in keys]
    return len(gateway.ask("PUT", "txn", json.dumps(operations).encode())["Results"])


def _gateway_get_many(gateway: Gateway, data: Data) -> int:
    keys, most = [*data.values], MAX_TRANSACTION_KEYS
    return sum(_txn(gateway, "get", keys[at : at + most]) for at in range(0, len(keys), most))


def _gateway_transact(gateway: Gateway, data: Data) -> int:
    return sum(_txn(gateway, "set", (key, f"{key}+"), val) == 2 for key, val in data.texts.items())


def _gateway_lock(gateway: Gateway, data: Data) -> int:
    session = gateway.ask("PUT", "session/create")["ID"]
    paths = [f"kv/{data.first}?{step}={session}" for step in ("acquire", "release")]
    return sum(all(gateway.ask("PUT", path) for path in paths) for _ in data.values)


def _gateway_watch(gateway: Gateway, data: Data) -> int:
    (entry,), right = gateway.ask("GET", f"kv/{data.first}"), 0
    for key in data.values:
        data.change_soon(key)
        (entry,) = gateway.ask("GET", f"kv/{data.first}?index={entry['ModifyIndex']}")
        right += json.loads(b64decode(entry["Value"]))["host"] == key
    return right


class Feature(NamedTuple):
    """A feature, and how Python's three clients use it.

    Attributes:
        unit: what the time is divided by. For a call, the command starts one process.
        keys: whether it reads the keys that all readers share, changes its own, writes new ones, or
            reads the :meth:`Data.changes` of busy ones.
        empties: whether no key may be left afterwards.
    """

    unit: Literal["key", "call", "change"]
    keys: Literal["shared", "own", "new", "busy"]
    python: Callable[[KV, Data], Coroutine[Any, Any, int]] | None = None
    empties: bool = False


FEATURES: Final = {
    "get": Feature("call", "shared", _get),  # first, because the gateway keeps its cache
    "get_many": Feature("key", "shared", _get_many),
    "get_many_prefix": Feature("key", "shared", _get_prefix),
    "scan": Feature("key", "shared", _scan),
    "keys": Feature("key", "shared", _keys),
    "mirror": Feature("key", "shared", _mirror),
    "watch_prefix": Feature("key", "shared", _watch_prefix),
    "export": Feature("key", "shared"),
    "backup": Feature("key", "shared"),  # it saves all keys, so nothing before it may add any
    "import": Feature("key", "new"),
    "put": Feature("call", "new", _put),
    "delete_prefix": Feature("key", "own", lambda kv, data: kv.delete_prefix(data.prefix), True),
    "transact": Feature("call", "own", _transact),
    "lock": Feature("call", "new", _lock),
    "claim": Feature("call", "own", _claim, empties=True),
    "watch": Feature("call", "own", _watch),
    "watch_every": Feature("change", "busy", _watch_every),
    "watch_prefix_every": Feature("change", "busy", _watch_prefix_every),
}
"""The features, in the order in which they are measured."""

COMMAND: Final[dict[str, Callable[[Command, Data], int]]] = {
    "get": lambda cli, data: cli.spawn("get", data.first).count('"host"'),
    "scan": lambda cli, data: cli.run("scan", data.prefix).count('"host"'),
    "keys": lambda cli, data: cli.run("scan", data.prefix, "--keys-only").count("\n"),
    "watch_prefix": _command_watch_prefix,
    "export": lambda cli, data: cli.run("export", data.prefix).count('"host"'),
    "backup": _command_backup,
    "import": _command_import,
    "put": lambda cli, data: cli.spawn("put", data.first, data.texts[data.first]).count('"host"'),
    "delete_prefix": _command_delete,
    "transact": _command_transact,
    "lock": lambda cli, data: cli.spawn("lock", data.first, "echo", "held").count("held"),
    "watch": _command_watch,
    "watch_every": _command_watch_every,
}

GATEWAY: Final[dict[str, Callable[[Gateway, Data], int]]] = {
    "get": lambda http, data: sum(len(http.ask("GET", f"kv/{key}")) for key in data.values),
    "get_many": _gateway_get_many,
    "scan": lambda http, data: len(http.ask("GET", f"kv/{data.prefix}?recurse")),
    "keys": lambda http, data: len(http.ask("GET", f"kv/{data.prefix}?keys")),
    "put": lambda http, d: sum(http.ask("PUT", f"kv/{k}", v.encode()) for k, v in d.texts.items()),
    # The response has no count, so `Feature.empties` is the check.
    "delete_prefix": lambda http, d: http.ask("DELETE", f"kv/{d.prefix}?recurse") * len(d.values),
    "transact": _gateway_transact,
    "lock": _gateway_lock,
    "watch": _gateway_watch,
}
