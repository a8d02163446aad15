"""What the gateway keeps in the cluster: its own keys, and the values of HTTP clients.

:mod:`paxoskv._base.gateway_keys` has the format of the values, which the library reads too.
This module does no I/O, so that commands such as ``export`` can use it.
"""

from __future__ import annotations

from typing import Any, Final

from .._base.gateway_keys import MAX_FLAGS as MAX_FLAGS
from .._base.gateway_keys import RESERVED as RESERVED
from .._base.gateway_keys import Content as Content
from .._base.gateway_keys import holder as holder
from .._base.gateway_keys import is_hidden as is_hidden
from .._base.gateway_keys import is_reserved as is_reserved
from .._base.gateway_keys import to_content as to_content

SESSIONS: Final = f"{RESERVED}sessions/"
"""The prefix of the sessions."""

TOKENS: Final = f"{RESERVED}tokens/"
"""The prefix of the tokens."""


def session_key(session: str) -> str:
    """Return the key that stores a session. Sessions reuse these keys."""
    return f"{SESSIONS}{session[-8:]}/{session[:4]}"


def with_flags(value: bytes, flags: int) -> Any:
    """Return the value that the gateway stores for a PUT with this body and these flags.

    Raises:
        ValueError: the flags are not in the range 0 … ``MAX_FLAGS``.
    """
    if not 0 <= flags <= MAX_FLAGS:
        raise ValueError(f"flags are a number from 0 to {MAX_FLAGS}, not {flags}")
    return Content(value, flags).to_value()


def without_holder(val: Any) -> Any:
    """Return a stored value with its bytes and flags, but without any trace of a lock.

    A value that the gateway has not written is returned as it is. A hidden value gives None,
    so test for one first, with :func:`is_hidden`.
    """
    content = to_content(val)
    if content is None:
        return val
    return None if content.value is None else with_flags(content.value, content.flags)
