"""Values as JSON.

JSON cannot represent every value. Such a value becomes an object with a single key, its *type tag*:

- ``{"$bytes": BASE64}``
- ``{"$datetime": RFC 3339}``
- ``{"$float": "NaN" | "Infinity" | "-Infinity"}``
- ``{"$int": HEX}``, for integers of more than about 4200 digits
- ``{"$map": [[KEY, VALUE], …]}``, for dicts with keys other than str

The input may hold secrets, so no error of this module quotes it.
"""

from __future__ import annotations

import base64
import json
import math
import re
import sys
from contextlib import suppress
from datetime import datetime
from decimal import Decimal, InvalidOperation
from typing import Any, Final, NoReturn

TYPE_TAGS: Final = frozenset({"$bytes", "$datetime", "$float", "$int", "$map"})
"""The keys that tag values which JSON cannot represent."""

_LONG_INT_BITS: Final = 14_000  # about 4200 digits; Python refuses to print more than 4300


def is_tagged(fields: dict[Any, Any]) -> bool:
    """Return whether the only key of a dict is a type tag."""
    return len(fields) == 1 and fields.keys() <= TYPE_TAGS


def jsonable(value: Any, *, exact: bool = False) -> Any:
    """Convert a value to JSON types. Other types become objects with a type tag.

    Args:
        exact: whether a user's dict that merely looks tagged, such as ``{"$int": "0x1"}``, becomes
            a ``$map``. Only then does :func:`from_jsonable` restore every value.
    """
    match value:
        case bool() | None | str():
            return value
        case int():
            return {"$int": hex(value)} if value.bit_length() > _LONG_INT_BITS else value
        case float():
            return value if math.isfinite(value) else {"$float": json.dumps(value)}
        case bytes():
            return {"$bytes": base64.b64encode(value).decode()}
        case datetime():
            return {"$datetime": value.isoformat()}
        case list() | tuple():
            return [jsonable(item, exact=exact) for item in value]
        case dict() if not (exact and is_tagged(value)) and all(isinstance(k, str) for k in value):
            return {key: jsonable(item, exact=exact) for key, item in value.items()}
        case dict():
            return {"$map": [jsonable(pair, exact=exact) for pair in value.items()]}
        case _:
            raise AssertionError(f"a value cannot contain a {type(value).__name__}")


def from_jsonable(item: Any) -> Any:
    """Convert parsed JSON to a value: the inverse of :func:`jsonable`.

    Raises:
        ValueError: an object with a type tag is malformed.
        RecursionError: the item is nested too deeply.
    """
    match item:
        case list():
            return [*map(from_jsonable, item)]
        case dict() if is_tagged(item):
            ((tag, content),) = item.items()
            return _from_tagged(tag, content)
        case dict():
            return {key: from_jsonable(each) for key, each in item.items()}
        case _:
            return item


def from_base64(text: str) -> bytes:
    """Decode base64 with its padding, and without any other characters.

    Raises:
        ValueError: the text is not base64.
    """
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise ValueError("the value is not base64") from None


def exact_float(digits: str) -> float:
    """Parse a number with a fraction or an exponent. This is a ``parse_float`` for :mod:`json`.

    Programs print a float with up to 17 digits, and differ in the last of them. So neither ``0.1``
    nor ``0.30000000000000005`` counts as rounded, but ``0.10000000000000000001`` does.

    Raises:
        ValueError: a float would round the number, or it is too large for one.
    """
    number = float(digits)
    if digits == repr(number):  # the usual case, which needs no slow comparison
        return number
    with suppress(InvalidOperation):  # the exponent is absurd
        length = len(bytes(Decimal(digits).as_tuple().digits).rstrip(b"\0"))
        is_normal = sys.float_info.min <= abs(number) < math.inf  # a smaller one has fewer digits
        if length <= 17 and (is_normal or Decimal(digits) == Decimal(f"{number:.{length}g}")):
            return number
    raise ValueError("a float cannot hold one of the numbers; put it in double quotes, or round it")


def unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Make a dict, or raise ``ValueError``. This is an ``object_pairs_hook`` for :mod:`json`."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a name occurs twice in one object; remove one of them")
    return fields


def refuse_constant(name: str) -> NoReturn:
    """Raise ``ValueError`` for NaN or an infinity. This is a ``parse_constant`` for :mod:`json`."""
    raise ValueError(f'{name} is not JSON; write {{"$float": "{name}"}}')


def _from_tagged(tag: str, content: Any) -> Any:
    match tag, content:
        case "$bytes", str():
            with suppress(ValueError):
                return from_base64(content)
        case "$datetime", str() if re.search(r"[.,]\d{6}0*[1-9]", content):
            raise ValueError("a $datetime holds only microseconds; round it, or store it as text")
        case "$datetime", str():
            with suppress(ValueError):
                return datetime.fromisoformat(content)
        case "$float", "NaN" | "Infinity" | "-Infinity":
            return float(content)
        case "$int", str() if re.fullmatch(r"-?0x(_?[0-9a-fA-F])+\s*", content):
            return int(content, 16)
        case "$map", list() if all(type(pair) is list and len(pair) == 2 for pair in content):
            pairs = from_jsonable(content)
            if any(isinstance(key, list | dict) for key, _ in pairs):
                raise ValueError("a key in a $map cannot be a list or a dict")
            if len(found := dict(pairs)) < len(pairs):
                raise ValueError("a key occurs twice in a $map")
            return found
    raise ValueError(
        f'this is not a valid {tag}; for a dict with that key, write {{"$map": [["{tag}", ...]]}}'
    )
