"""When the process of an acceptor looks for garbage. Calls wait meanwhile.

An acceptor keeps very many small objects without cycles, and replaces them all the time. Python
takes that for growth, and looks at all of them again and again: for up to 0.2 s, in vain, and in
all members at the same moment. So here it does that only if there really are more of them.
"""

from __future__ import annotations

import gc
import sys
from typing import Final, NoReturn

import trio

from ..limits import MAX_OBJECTS

_YOUNG: Final = 2_000  # so many new objects are looked at together
_HARDLY_EVER: Final = 100_000  # such looks; not never, for some Pythons cannot count their objects
_PAUSE: Final = 1.0  # seconds between two counts


def look_at_young_objects_only() -> None:
    """Leave the old objects of this process to :func:`collect_old_objects`."""
    gc.set_threshold(_YOUNG, 0, _HARDLY_EVER)


async def collect_old_objects() -> NoReturn:
    """Look at all objects whenever there are too many, until cancelled."""
    most = MAX_OBJECTS
    while True:
        await trio.sleep(_PAUSE)
        if sys.getallocatedblocks() > most:
            gc.collect()
            most = max(MAX_OBJECTS, 2 * sys.getallocatedblocks())
