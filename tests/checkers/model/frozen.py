"""Copies and compares live objects: clients with their calls, rounds and operations.

Such objects hold values, which never change (messages are tuples), and lists, dicts and sets of
values and of other such objects.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from enum import Enum
from functools import cache
from types import FunctionType
from typing import Any, Final

from paxoskv.paxos.quorums import Quorums

_VALUES: Final = (type(None), bool, int, str, bytes, tuple, range, Enum, FunctionType, Quorums)
"""The types of values. ``Quorums`` is one because a system has only one for each epoch."""


@cache
def _is_value(kind: type) -> bool:
    return issubclass(kind, _VALUES)


@cache
def _slots(kind: type) -> tuple[str, ...]:
    return tuple(name for each in kind.__mro__ for name in getattr(each, "__slots__", ()))


def _attributes(thing: Any) -> dict[str, Any]:
    """Return the attributes of an object, which has either slots or a dict."""
    slots = _slots(type(thing))
    return {name: getattr(thing, name) for name in slots} if slots else vars(thing)


def freeze(thing: Any) -> Hashable:
    """Return a hashable value, equal for two objects exactly if they are in the same state.

    Named tuples of different types are equal if their items are. That does no harm where each place
    holds only one type, or types whose values are never equal, such as a vote and a proposal.
    """
    return _freeze(thing, {})


def _freeze(thing: Any, seen: dict[int, int]) -> Hashable:
    if isinstance(thing, list):
        return tuple([each if _is_value(type(each)) else _freeze(each, seen) for each in thing])
    if isinstance(thing, set):
        return frozenset(thing)
    if isinstance(thing, dict):
        return frozenset(
            [
                (key, value if _is_value(type(value)) else _freeze(value, seen))
                for key, value in thing.items()
            ]
        )
    if id(thing) in seen:  # an object that is shared
        return "seen", seen[id(thing)]
    seen[id(thing)] = len(seen)
    frozen = [
        value if _is_value(type(value)) else _freeze(value, seen)
        for value in _attributes(thing).values()
    ]
    return type(thing), *frozen


def copied(thing: Any, names: Mapping[bytes, bytes] | None = None) -> Any:
    """Return a copy that can be changed.

    ``names`` has new names for keys of dicts, members of sets, and values of attributes.
    """
    return _copy(thing, names or {}, {})


def _copy(thing: Any, names: Mapping[bytes, bytes], done: dict[int, Any]) -> Any:
    if isinstance(thing, list):
        return [each if _is_value(type(each)) else _copy(each, names, done) for each in thing]
    if isinstance(thing, set):
        return {names.get(each, each) for each in thing}
    if isinstance(thing, dict):
        items = [
            (names.get(key, key), value if _is_value(type(value)) else _copy(value, names, done))
            for key, value in thing.items()
        ]
        return type(thing)(items)
    twin = done.get(id(thing))  # an object that is shared stays so
    if twin is None:
        twin = done[id(thing)] = object.__new__(type(thing))
        for name, value in _attributes(thing).items():
            if type(value) is bytes:
                setattr(twin, name, names.get(value, value))
            else:
                setattr(twin, name, value if _is_value(type(value)) else _copy(value, names, done))
    return twin
