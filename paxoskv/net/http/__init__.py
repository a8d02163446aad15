"""The HTTP/1.1 server of the monitoring endpoints, the gateway and the playground, on h11.

It runs in the caller's event loop, so a probe fails if that loop hangs. Whatever a client does, it
costs bounded memory and time, and ends no connection but its own.

Read the modules in this order:

- :mod:`._messages`: what a handler gets and returns
- :mod:`._connection`: reads the requests of one client, and sends the responses
- :mod:`._server`: accepts connections, and limits their number
"""

from ._connection import MAX_HEAD_BYTES, Limits
from ._messages import Handler, HttpError, Request, Response, is_loopback_name
from ._server import HttpServer

__all__ = [
    "MAX_HEAD_BYTES",
    "Handler",
    "HttpError",
    "HttpServer",
    "Limits",
    "Request",
    "Response",
    "is_loopback_name",
]
