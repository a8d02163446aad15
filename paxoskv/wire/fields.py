"""The building blocks of the message table: how a field is validated, read and written.

All input is untrusted. Reading raises :class:`ProtocolError` for anything that does not have
exactly the right type, length and range.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import call
from typing import Any, NamedTuple, TypeAlias

from paxoskv.errors import ProtocolError
from paxoskv.limits import ID_BYTES, MAX_REASON_LENGTH

# --- Fields ------------------------------------------------------------------------


class ItemField(NamedTuple):
    """A field that is one item of an array.

    Attributes:
        read: validates the item, and returns the field's value.
        write: the inverse; None: the value is written as it is.
        is_trailing: whether the array may end before this item.
    """

    read: Callable[[Any], Any]
    write: Callable[[Any], object] | None = None
    is_trailing: bool = False


class Record:
    """A tuple of fields. Their items follow each other, without an array of their own.

    For example, an Instance is a record of a key and a version, and a Read is a record of an
    Instance. So a Read travels as ``[kind, key, ver]``, not as ``[kind, [key, ver]]``.

    Args:
        build: makes the tuple from the values of its fields.
        fields: the fields, in order.

    Attributes:
        build: the argument.
        items: the items of all fields, including those of records within this one.
        is_flat: whether each field is one item.
        is_plain: whether the tuple is written as it is.
    """

    def __init__(self, build: Callable[..., Any], *fields: Field) -> None:
        self.build = build
        self.items: list[ItemField] = []
        for field in fields:
            self.items += field.items if isinstance(field, Record) else [field]
        self.is_flat = all(isinstance(field, ItemField) for field in fields)
        self.is_plain = self.is_flat and not any(item.write for item in self.items)
        self._fields = fields
        self._readers = [item.read for item in self.items]
        self._takers = [field.take if isinstance(field, Record) else next for field in fields]
        if not self.is_flat and self.items[-1].is_trailing:
            self._takers[-1] = lambda values: next(values, None)

    def read(self, items: Iterable[Any]) -> Any:
        """Validate the items of a whole array, and return the tuple.

        The caller must have checked the number of items.
        """
        values = map(call, self._readers, items)
        return self.build(*values) if self.is_flat else self.take(values)

    def validate(self, items: Iterable[Any]) -> Iterator[Any]:
        """Validate each item, and yield its value. The caller must have checked their number."""
        return map(call, self._readers, items)

    def take(self, values: Iterator[Any]) -> Any:
        """Make the tuple from the next values, which are valid."""
        return self.build(*[take(values) for take in self._takers])

    def write(self, value: Any) -> list[object]:
        """Return the items of a tuple."""
        if self.is_plain:
            return [*value]
        items: list[object] = []
        for field, part in zip(self._fields, value, strict=True):
            if isinstance(field, Record):
                items += field.write(part)
            else:
                items.append(field.write(part) if field.write else part)
        return items


Field: TypeAlias = ItemField | Record


def nested(record: Record) -> ItemField:
    """Return a field for a record that has an array of its own."""
    length = len(record.items)
    return ItemField(
        lambda item: record.read(array_of(item, length, length)),
        None if record.is_plain else record.write,
    )


def many(field: ItemField, most: int, least: int = 0) -> ItemField:
    """Return a field for an array of ``least`` to ``most`` similar items."""
    read, write, _ = field
    return ItemField(
        lambda item: (*map(read, array_of(item, least, most)),),
        write and (lambda values: [*map(write, values)]),
    )


def optional(field: ItemField) -> ItemField:
    """Return a field that may also be null."""
    read, write, _ = field
    return ItemField(
        lambda item: None if item is None else read(item),
        write and (lambda value: None if value is None else write(value)),
    )


def trailing(field: ItemField) -> ItemField:
    """Return a field that is left off the end of its array if it is 0, false or empty.

    That is how a later protocol adds a field to a message. Only such fields may follow it.
    """
    return field._replace(is_trailing=True)


def between(low: int, high: int) -> ItemField:
    """Return a field for an integer from ``low`` to ``high``."""

    def read(item: Any) -> int:
        # Most items are integers, so a valid one is spared the second call.
        return item if type(item) is int and low <= item <= high else integer(item, low, high)

    return ItemField(read)


def binary(most: int) -> ItemField:
    """Return a field for at most this many bytes."""

    def read(item: Any) -> bytes:
        if type(item) is bytes and len(item) <= most:
            return item
        raise ProtocolError(f"expected at most {most} bytes, not {shown(item)}")

    return ItemField(read)


def string(most: int, least: int = 0) -> ItemField:
    """Return a field for a text of ``least`` to ``most`` bytes in UTF-8."""

    def read(item: Any) -> str:
        if type(item) is str and least <= len(item.encode()) <= most:
            return item
        raise ProtocolError(f"expected a text of {least} to {most} bytes, not {shown(item)}")

    return ItemField(read)


# --- Columns -----------------------------------------------------------------------
# A column is a tuple of up to `most` values of one type. `many` would call a Python function for
# each value. These fields check all values at once, and pack those of a fixed size into one item.


def integer_column(low: int, high: int, most: int) -> ItemField:
    """Return a field for integers from ``low`` to ``high``, packed into 8 big-endian bytes each."""

    def read(item: Any) -> tuple[int, ...]:
        numbers = struct.unpack(f">{_count_packed(item, 8, most)}Q", item)
        if numbers:
            integer(min(numbers), low, high)
            integer(max(numbers), low, high)
        return numbers

    return ItemField(read, lambda numbers: struct.pack(f">{len(numbers)}Q", *numbers))


def id_column(most: int) -> ItemField:
    """Return a field for ids, which are concatenated."""

    def read(item: Any) -> tuple[bytes, ...]:
        _count_packed(item, ID_BYTES, most)
        return tuple(chain.from_iterable(struct.iter_unpack(f"{ID_BYTES}s", item)))

    return ItemField(read, b"".join)


def string_column(longest: int, most: int) -> ItemField:
    """Return a field for an array of texts, each of 1 to ``longest`` bytes in UTF-8."""

    def read(item: Any) -> tuple[str, ...]:
        texts = tuple(array_of(item, 0, most))
        is_valid = {*map(type, texts)} <= {str} and all(texts)
        if is_valid and max(map(len, map(str.encode, texts)), default=0) <= longest:
            return texts
        raise ProtocolError(f"expected texts of 1 to {longest} bytes each")

    return ItemField(read)


def value_column(longest: int, most: int) -> ItemField:
    """Return a field for an array whose items are null, or at most ``longest`` bytes."""

    def read(item: Any) -> tuple[bytes | None, ...]:
        values = tuple(array_of(item, 0, most))
        is_valid = {*map(type, values)} <= {bytes, type(None)}
        if is_valid and max(map(len, filter(None, values)), default=0) <= longest:
            return values
        raise ProtocolError(f"expected items that are null, or at most {longest} bytes")

    return ItemField(read)


def _count_packed(item: Any, size: int, most: int) -> int:
    """Return how many values of ``size`` bytes an item holds, or raise :class:`ProtocolError`."""
    if type(item) is bytes and len(item) % size == 0 and len(item) <= size * most:
        return len(item) // size
    raise ProtocolError(f"expected at most {most} times {size} bytes, not {shown(item)}")


# --- Single items ------------------------------------------------------------------


def integer(item: Any, low: int, high: int) -> int:
    """Return ``item`` if it is an integer in this range, or raise :class:`ProtocolError`."""
    if type(item) is int and low <= item <= high:
        return item
    raise ProtocolError(f"expected an integer from {low} to {high}, not {shown(item)}")


def boolean(item: Any) -> bool:
    """Return ``item`` if it is true or false, or raise :class:`ProtocolError`."""
    if type(item) is bool:
        return item
    raise ProtocolError(f"expected true or false, not {shown(item)}")


def array_of(item: Any, least: int, most: int) -> list[Any]:
    """Return ``item`` if it is an array with a length in range, or raise :class:`ProtocolError`."""
    if type(item) is list and least <= len(item) <= most:
        return item
    raise ProtocolError(f"expected an array of {least} to {most} items, not {shown(item)}")


def identifier(item: Any) -> bytes:
    """Return ``item`` if it is a valid id, or raise :class:`ProtocolError`."""
    if type(item) is bytes and len(item) == ID_BYTES:
        return item
    raise ProtocolError(f"expected an id of {ID_BYTES} bytes, not {shown(item)}")


def text(item: Any, limit: int) -> str:
    """Return ``item`` if it is a string of at most this length, or raise :class:`ProtocolError`."""
    # The text is shown in a terminal, so control characters are refused.
    if type(item) is str and len(item) <= limit and item.isprintable():
        return item
    raise ProtocolError(f"expected a text of at most {limit} characters, not {shown(item)}")


def printable(reason: str) -> str:
    """Return a reason in a form that :func:`text` accepts."""
    return "".join(each if each.isprintable() else "?" for each in reason[:MAX_REASON_LENGTH])


def shown(item: object) -> str:
    """Return a short description of an untrusted item that is safe to log."""
    match item:
        case str() | bytes() | list() | dict():
            return f"a {type(item).__name__} of length {len(item)}"
        case int() if abs(item) >= 2**64:
            return "a huge int"
        case _:
            return repr(item)[:40]
