"""The commands of ``python -m bench`` other than `duel` and `figures`."""

from __future__ import annotations

from typing import Final

from .counter import add
from .gateway.command import gateway
from .metrics import metrics
from .purging import purge
from .storm import storm
from .suite import full, measure_headlines, quick, readme, smoke
from .wiped import wiped

COMMANDS: Final = (
    *(quick, smoke, full, readme, measure_headlines),
    *(add, gateway, metrics, purge, storm, wiped),
)
