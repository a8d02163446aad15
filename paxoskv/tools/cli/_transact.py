"""``paxoskv transact``: write several keys together, if some conditions hold."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any

import click

from paxoskv.entry import Delete, Entry, Put, Write
from paxoskv.errors import Compacted, PaxosKVError, Unavailable
from paxoskv.intents import is_unwritten_since
from paxoskv.kv import KV, transact_with
from paxoskv.locks import is_queue
from paxoskv.paxos.operation import VALUE, VERSION, value_of
from paxoskv.transactions import Plan, Seen, planning, written_version
from paxoskv.values import encode_value, to_entry

from ._client import ClientOptions, with_client
from ._exits import EXIT_TAKEN
from ._output import note, show_entry
from ._params import JSON_OPTION, KEY
from ._params import VERSION as VERSION_TYPE
from ._values import from_word


class _ConditionError(PaxosKVError):
    """A condition is false. As a ``PaxosKVError``, it is no bug if Ctrl-C comes with it."""


@dataclass
class _Request:
    """What the command line asks for.

    Attributes:
        versions: the keys that must be unchanged, each with the version that was read.
        missing: the keys that must have no value.
    """

    versions: tuple[tuple[str, int], ...]
    missing: tuple[str, ...]
    writes: dict[str, Write]

    async def run(self, kv: KV) -> list[Entry]:
        """Commit the writes, and return their entries. An unknown outcome is settled once."""
        keys = [*dict.fromkeys([*dict(self.versions), *self.missing, *self.writes])]
        plan, written = planning(keys, self._decide, ""), list[Entry]()

        def compute(seen: Seen) -> Plan:
            if failures := self._failures(seen):
                return Plan([], _ConditionError("; ".join(failures)))
            used, new = plan(seen)
            if not isinstance(new, Exception):
                written[:] = (to_entry(key, written_version(seen[key]), new[key]) for key in new)
            return Plan(used, new)

        try:
            await transact_with(kv, keys, compute, None)
        except Unavailable as error:
            try:
                has_taken_effect = await kv.settle(error)
            except (Unavailable, Compacted):
                raise error from None
            if not has_taken_effect:
                raise Unavailable(f"{error.reason}; nothing was written") from None
        return written

    def _failures(self, seen: Seen) -> list[str]:
        failures = [f"{key!r} has a value" for key in self.missing if value_of(seen[key])]
        for key, ver in self.versions:
            if not is_unwritten_since(ver, latest := seen[key]):
                now = f"at version {latest[VERSION]}" if latest and latest[VALUE] else "missing"
                failures.append(f"{key!r} is {now}, not at version {ver}")
        return failures

    def _decide(self, seen: Mapping[str, Entry]) -> dict[str, Write]:
        """Return the writes. The library refuses those of a lock, which no option would help."""
        for key, write in self.writes.items():
            expires = key in seen and seen[key].ttl and not is_queue(seen[key].val)
            if expires and isinstance(write, Put) and write.keep_ttl is None:
                raise click.UsageError(
                    f"the value of {key!r} expires, so nothing was written: add --keep-ttl to let "
                    "the new value expire at the same time, or --no-keep-ttl to make it permanent"
                )
        return self.writes


@click.command()
@click.option(
    "--if",
    "versions",
    type=(KEY, VERSION_TYPE),
    multiple=True,
    metavar="KEY VER",
    help="Require that KEY was not written after VER, the version that you have read.",
)
@click.option(
    "--if-missing", "missing", type=KEY, multiple=True, help="Require that KEY has no value."
)
@click.option(
    "--put", "puts", type=(KEY, str), multiple=True, metavar="KEY VALUE", help="Write a value."
)
@click.option("--delete", "deletes", type=KEY, multiple=True, help="Delete KEY, if it has a value.")
@click.option("--string", is_flag=True, help="Store each VALUE as text, instead of parsing it.")
@click.option(
    "--keep-ttl/--no-keep-ttl",
    default=None,
    help="Whether a new value expires when the old one would have, or is permanent.",
)
@with_client
@JSON_OPTION
def transact(
    versions: tuple[tuple[str, int], ...],
    missing: tuple[str, ...],
    puts: tuple[tuple[str, str], ...],
    deletes: tuple[str, ...],
    string: bool,
    keep_ttl: bool | None,
    client: ClientOptions,
    as_json: bool,
) -> int:
    """Write several keys together, or none of them.

    The options may be repeated, for up to 128 keys. Each VALUE is read as by `put`. Prints the
    written entries. If a condition is false, names its key, writes nothing, and exits with 3.

    A --put over a value that expires needs --keep-ttl or --no-keep-ttl. After a timeout, the
    command asks the cluster for the outcome, and exits with 4 unless the writes have taken effect.
    After Ctrl-C, the outcome is unknown.
    """
    if not (versions or missing or puts or deletes):
        raise click.UsageError("give at least one of --put, --delete, --if and --if-missing")
    _refuse_options([*dict(versions), *missing, *chain(*puts), *deletes])
    for key, times in Counter([*(key for key, _ in puts), *deletes]).items():
        if times > 1:
            raise click.UsageError(f"give only one --put or --delete for {key!r}")
    writes: dict[str, Write] = {
        key: Put(_value(key, word, string), keep_ttl=keep_ttl) for key, word in puts
    }
    writes |= dict.fromkeys(deletes, Delete())
    try:
        written = client.call(_Request(versions, missing, writes).run)
    except _ConditionError as error:
        note(f"paxoskv: nothing was written: {error}")
        return EXIT_TAKEN
    for entry in written:
        show_entry(entry, as_json)
    return 0


def _refuse_options(words: list[str]) -> None:
    """Refuse an option as a key or value. After an empty variable, a condition would be lost."""
    ctx = click.get_current_context()
    options = {
        name for each in ctx.command.get_params(ctx) for name in (*each.opts, *each.secondary_opts)
    }
    for word in words:
        if (name := word.partition("=")[0]) in options:
            raise click.UsageError(f"a KEY or VALUE is missing before {name}")


def _value(key: str, word: str, is_text: bool) -> Any:
    hint = f"--put {key!r}"
    if word == "-" and not is_text:  # `put` would advise --file
        raise click.BadParameter("to store - as text, add --string", param_hint=hint)
    try:
        value = from_word(word, is_text)
        encode_value(value)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=hint) from None
    return value
