"""The readiness and the metrics of an acceptor.

Read the modules in this order:

- :mod:`._health`: whether the acceptor is ready
- :mod:`.endpoints`: the pages that ``--metrics`` adds
- :mod:`._metrics`: the acceptor's metrics
- :mod:`.exposition`: the page of metrics, which other servers share
- :mod:`._http`: how the pages are served
"""

from ._health import Health

__all__ = ["Health"]
