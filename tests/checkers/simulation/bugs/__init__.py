"""Bugs planted on purpose, to check that the simulation finds each of them.

:mod:`.table` has the table and the driver. Every other module adds the rows of one topic.
"""

from importlib import import_module
from pkgutil import iter_modules

for _module in iter_modules(__path__):
    import_module(f"{__name__}.{_module.name}")
