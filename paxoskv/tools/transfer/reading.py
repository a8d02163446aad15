"""Checks the whole input of an import, and keeps it in a temporary table.

Thus nothing is written if any line is invalid. And the input is read only once, so it may be a
pipe, and cannot change between the check and the writes.

A file may have a BOM, UTF-16, CRLF, empty lines, objects that span several lines, and arrays of
objects. Unknown fields are refused, and so are objects of more than 16,777,216 characters, and
numbers that a float would round. If a key occurs several times, the last one counts.

In the output of ``consul kv export``, each ``value`` is base64 and becomes ``bytes``, and HTTP
clients get the ``flags`` back. Keys of two namespaces or partitions are refused, because they would
merge. So is a value without ``flags`` that looks like plain text.

The output of ``etcdctl get -w json`` is one object with all keys. Its values become ``bytes`` too.
A key with a lease is left out: it belongs to a running program, and the dump lacks its TTL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from reprlib import repr as shortened
from time import monotonic
from typing import IO, Any, Final

from paxoskv._base import gateway_keys
from paxoskv._base.arguments import check_key, check_ttl
from paxoskv._base.progress import ProgressTimer
from paxoskv.errors import PaxosKVError, TooLarge
from paxoskv.leases import leased
from paxoskv.member.backup.file import BackupEntry
from paxoskv.member.backup.table import Table
from paxoskv.tools.jsonvalues import from_base64, from_jsonable
from paxoskv.values import encode_value

from ._json_stream import JsonObject, LineError, read_objects
from .exporting import INCOMPLETE

_FIELDS: Final = frozenset({"key", "ver", "val", "ttl"})
_CONSUL_FIELDS: Final = frozenset({"key", "flags", "value", "namespace", "partition"})
_ETCD_FIELDS: Final = frozenset({"header", "kvs", "more", "count"})


class InputError(PaxosKVError):
    """The input of an import is invalid or cannot be read; the message says where and why."""


def read_input(
    file: IO[bytes], name: str, table: Table, report: Callable[[str], object]
) -> list[str]:
    """Put the keys of an export into a table. Of several objects for one key, the last counts.

    Args:
        file: the output of ``paxoskv export``, ``consul kv export`` or ``etcdctl get -w json``.
        name: the name of the file in messages.
        table: receives each key with its encoded value.
        report: is called with each progress report.

    Returns:
        Warnings about what is not imported: Consul's namespace and partition, and etcd's leases.

    Raises:
        InputError: the file is invalid, or cannot be read.
    """
    parser = _Parser()
    try:
        table.add(_entries(file, parser, report))
    except LineError as error:
        raise InputError(f"nothing was imported: {name}, {error}") from None
    except OSError as error:
        raise InputError(f"cannot read {name}: {error.strerror}") from None
    if parser.leases:
        parser.warnings.append(f"keys that have a lease are left out: {parser.leases}")
    return [f"{name}: {each}" for each in parser.warnings]


def _entries(
    file: IO[bytes], parser: _Parser, report: Callable[[str], object]
) -> Iterator[BackupEntry]:
    progress, number = ProgressTimer(monotonic), 0
    for item in read_objects(file):
        try:
            is_dump = "header" in item.fields and item.fields.keys() <= _ETCD_FIELDS
            for key, val, ttl in parser.parse_dump(item) if is_dump else [parser.parse(item)]:
                number += 1
                yield check_key(key), number, leased(encode_value(val), check_ttl(ttl))
        except (TypeError, ValueError, TooLarge) as error:
            raise LineError(item.line, error) from None
        except RecursionError:
            raise LineError(item.line, "the value is nested too deeply") from None
        if progress.should_report():
            report(f"checked {number} keys so far")


class _Parser:
    """Interprets the objects of one file.

    Attributes:
        warnings: see :func:`read_input`.
        leases: how many keys of etcd were left out.
    """

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self.leases = 0
        self._scopes: dict[str, object] = {}  # the namespace and partition of the first object

    def parse(self, item: JsonObject) -> tuple[Any, Any, Any]:
        """Return the key, the value and the ttl in an object, all unchecked."""
        fields = item.fields
        if fields == INCOMPLETE:
            raise ValueError("the export has failed here, and is incomplete; export again")
        if fields.get("deleted") is True:
            raise ValueError("it is a deletion, and import writes only values")
        # On a line of its own, "value" is more likely a mistake for "val" than meant as base64.
        if "value" in fields and (item.in_array or "flags" in fields):
            _check_fields(fields, "value", _CONSUL_FIELDS)
            self._check_scope(item)
            return fields["key"], _consul_value(fields), None
        _check_fields(fields, "val", _FIELDS)
        val = from_jsonable(fields["val"])
        if not gateway_keys.is_hidden(val):  # the output of `scan` still has the holders
            val = gateway_keys.without_holder(val)
        return fields["key"], val, fields.get("ttl")

    def parse_dump(self, item: JsonObject) -> Iterator[tuple[str, bytes, None]]:
        """Yield the same for each key of a dump of etcd, which omits every field that is empty."""
        if item.fields.get("more"):
            raise ValueError("the dump lacks some keys; run etcdctl get again, without --limit")
        found = [dict(each) for each in item.fields.get("kvs", [])]
        if len(found) > 1 and not any("value" in each for each in found):
            raise ValueError('no key has a value; dump without --keys-only, or add "value":""')
        for each in found:
            if each.get("lease"):
                self.leases += 1
                continue
            try:
                key = from_base64(each.get("key", "")).decode()
            except UnicodeDecodeError as error:
                advice = "rename it in etcd, or dump prefixes that leave it out"
                raise ValueError(f"the key {error.object!r:.200} is not UTF-8; {advice}") from None
            yield key, from_base64(each.get("value", "")), None

    def _check_scope(self, item: JsonObject) -> None:
        """Keep the keys of two of Consul's namespaces or partitions from being merged."""
        for field in "namespace", "partition":
            scope = item.fields.get(field) or "default"
            if scope != "default" and field not in self._scopes:
                self.warnings.append(f"the {field} {shortened(scope)} is not part of the keys")
            if scope != (first := self._scopes.setdefault(field, scope)):
                raise ValueError(
                    f"the {field} {shortened(scope)} would be merged with {shortened(first)}; "
                    f"export each {field} alone, and give its keys a prefix"
                )


def _consul_value(fields: dict[str, Any]) -> Any:
    value, flags = fields["value"], fields.get("flags", 0)
    if not isinstance(value, str | None):
        raise TypeError('the "value" of a Consul export is base64; write "val" for other values')
    if type(flags) is not int:
        raise TypeError(f"flags are an integer, not {shortened(flags)}")
    text = (value or "").replace("\r", "").replace("\n", "")  # many encoders wrap lines
    if "flags" not in fields and not _is_evidently_base64(text):  # Consul always writes flags
        raise ValueError(
            'the value looks like plain text, but "value" is base64; write "val" for text, or add '
            '"flags":0 for base64'
        )
    return gateway_keys.with_flags(from_base64(text), flags)


def _is_evidently_base64(text: str) -> bool:
    """Return whether a text has base64's padding, or is the base64 of another text.

    Words such as "8080" and "true" happen to be valid base64, and would become binary garbage.
    """
    try:
        data = from_base64(text)
        return text.endswith("=") or "".join(data.decode().split()).isprintable()
    except ValueError:
        return False


def _check_fields(fields: dict[str, Any], value: str, known: frozenset[str]) -> None:
    for name in "key", value:
        if name not in fields:
            raise ValueError(f'it has no "{name}"; a line is like {{"key":"a","val":1}}')
    if unknown := fields.keys() - known:
        raise ValueError(f"{shortened(min(unknown))} is not one of {', '.join(sorted(known))}")
