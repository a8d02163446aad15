"""Checks the whole input of an import, and keeps it in a temporary table.

So nothing is written if any of it is invalid, the input may be a pipe, and what is written is what
was checked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from reprlib import repr as shortened
from time import monotonic
from typing import IO, Any, Final

from .._base.arguments import check_key, check_ttl
from .._base.jsonvalues import from_base64, from_jsonable
from .._base.progress import ProgressTimer
from ..backup.file import BackupEntry
from ..backup.table import Table
from ..errors import PaxosKVError, TooLarge
from ..gateway import stored
from ..leases import leased
from ..values import encode_value
from ._json_stream import Item, LineError, read_objects
from .exporting import INCOMPLETE

_FIELDS: Final = frozenset({"key", "ver", "val", "ttl"})
_CONSUL_FIELDS: Final = frozenset({"key", "flags", "value", "namespace", "partition"})


class InputError(PaxosKVError):
    """The input of an import is invalid or cannot be read; the message says where and why."""


def read_input(file: IO[bytes], name: str, table: Table, report: Callable[[str], object]) -> None:
    """Put the keys of an export into a table. Of several objects for one key, the last counts.

    Args:
        file: the output of ``paxoskv export`` or of ``consul kv export``.
        name: the name of the file in messages.
        table: receives each key with its encoded value.
        report: is called with each progress report.

    Raises:
        InputError: the file is invalid, or cannot be read.
    """
    try:
        table.add(_entries(file, report))
    except LineError as error:
        raise InputError(f"nothing was imported: {name}, {error}") from None
    except OSError as error:
        raise InputError(f"cannot read {name}: {error.strerror}") from None


def _entries(file: IO[bytes], report: Callable[[str], object]) -> Iterator[BackupEntry]:
    progress = ProgressTimer(monotonic)
    for number, item in enumerate(read_objects(file), 1):
        try:
            key, val, ttl = _parse(item)
            yield check_key(key), number, leased(encode_value(val), check_ttl(ttl))
        except (TypeError, ValueError, TooLarge) as error:
            raise LineError(item.line, error) from None
        except RecursionError:
            raise LineError(item.line, "the value is nested too deeply") from None
        if progress.should_report():
            report(f"checked {number} keys so far")


def _parse(item: Item) -> tuple[Any, Any, Any]:
    """Return the key, the value and the ttl in an object, all unchecked."""
    fields = item.fields
    if fields == INCOMPLETE:
        raise ValueError("the export has failed here, and is incomplete; export again")
    if fields.get("deleted") is True:
        raise ValueError("it is a deletion, and import writes only values")
    # On a line of its own, "value" is more likely a mistake for "val" than meant as base64.
    if "value" in fields and (item.in_array or "flags" in fields):
        _check_fields(fields, "value", _CONSUL_FIELDS)
        return fields["key"], _consul_value(fields["value"], fields.get("flags", 0)), None
    _check_fields(fields, "val", _FIELDS)
    val = from_jsonable(fields["val"])
    if not stored.is_hidden(val):  # the output of `scan` still has the holders
        val = stored.without_holder(val)
    return fields["key"], val, fields.get("ttl")


def _check_fields(fields: dict[str, Any], value: str, known: frozenset[str]) -> None:
    for name in "key", value:
        if name not in fields:
            raise ValueError(f'it has no "{name}"; a line is like {{"key":"a","val":1}}')
    if unknown := fields.keys() - known:
        raise ValueError(f"{shortened(min(unknown))} is not one of {', '.join(sorted(known))}")


def _consul_value(value: object, flags: object) -> Any:
    if not isinstance(value, str | None):
        raise TypeError(f'the "value" of a Consul export is base64, not {shortened(value)}')
    if type(flags) is not int:
        raise TypeError(f"flags are an integer, not {shortened(flags)}")
    return stored.with_flags(from_base64(value or ""), flags)
