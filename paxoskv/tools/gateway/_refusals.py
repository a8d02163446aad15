"""The error responses that several modules share. Clients match some of these texts.

A failure of the cluster is always 500, never 503. Patroni retries a renewal after a 500, but gives
up its leadership after any other 5xx.
"""

from __future__ import annotations

from http import HTTPStatus

from paxoskv.net.http import HttpError


def bad_request(why: str) -> HttpError:
    """The request is malformed."""
    return HttpError(HTTPStatus.BAD_REQUEST, why)


def denied(why: str) -> HttpError:
    """The token does not allow the request."""
    return HttpError(HTTPStatus.FORBIDDEN, f"Permission denied: {why}")


def conflict(why: str) -> HttpError:
    """The state of the key forbids the request."""
    return HttpError(HTTPStatus.CONFLICT, why)


def too_large(what: str, limit: str) -> HttpError:
    """Something exceeds its limit. OpenTofu looks for the words "too large"."""
    status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
    return HttpError(status, f"{what} is too large: the limit is {limit}")


def too_many(what: str) -> HttpError:
    """The client has used up its share."""
    message = f"this client has too many {what}"
    return HttpError(HTTPStatus.TOO_MANY_REQUESTS, message, ("Retry-After", "1"))


def failed(why: str) -> HttpError:
    """The request has failed. Consul also answers some mistakes of the client with 500."""
    return HttpError(HTTPStatus.INTERNAL_SERVER_ERROR, why)


def contended(advice: str = "") -> HttpError:
    """The request has used up its attempts, because other clients kept writing its keys."""
    return failed(f"too many concurrent writes; try again{advice}")


def unsupported(why: str) -> HttpError:
    """The gateway lacks this part of Consul. Clients would mistake a 404 for an empty result."""
    return HttpError(HTTPStatus.NOT_IMPLEMENTED, why)
