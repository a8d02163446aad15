"""The limits of a gateway. A *client* is a token's name or, without tokens, an IP address."""

from __future__ import annotations

from typing import Final

from paxoskv.limits import KIB, MIB

MAX_VALUE_BYTES: Final = 512 * KIB
"""The longest value. It is Consul's limit: OpenTofu cuts a large state into pieces of this size."""

MAX_BODY_BYTES: Final = 1 * MIB
"""The longest body of a request, which leaves room for a value in base64."""

MAX_TRANSACTION_READ_BYTES: Final = 8 * MIB
"""The most bytes of values that the operations of a transaction meet. They are converted in one
step, during which the gateway answers no renewal of a session."""

MAX_LISTING_KEYS: Final = 100_000
MAX_LISTING_BYTES: Final = 64 * MIB
"""The most keys in a listing, and the most bytes of their names and values."""

MAX_SESSIONS: Final = 10_000
"""The most sessions of one token's name, on all gateways together. An ended session counts until
its lock-delay is over. A new session tries ``MAX_ATTEMPTS`` random slots, so refusals begin when
about nine slots in ten are taken."""

MAX_REMEMBERED_KEYS: Final = 16_384
"""How many held keys a gateway remembers, to free them soon after their session has ended. The
oldest are forgotten first, and then only a scan finds them."""

MIN_SESSION_TTL: Final = 1.0
MAX_SESSION_TTL: Final = 86_400.0
"""The range of a session's TTL, in seconds."""

MAX_LOCK_DELAY: Final = 60.0
"""The longest lock-delay, in seconds. As in Consul, a longer one is cut to this."""

MAX_NAME_CHARACTERS: Final = 255
"""The longest name of a token. A session's name is cut to this."""

DEFAULT_WAIT: Final = 300.0
MAX_WAIT: Final = 600.0
"""For how many seconds a blocking query waits by default, and at most, as in Consul."""

OUTDATED_INDEX_DELAY: Final = 0.25
"""For how many seconds a query waits if it repeats an outdated index while nothing changes."""

MAX_PACED_QUERIES: Final = 16_384
"""How many different queries a gateway remembers, to recognize such repetitions."""

HIGH_INDEX: Final = 2**50
"""The index of a listing is below this, and that of a key is above it."""

MAX_CONNECTIONS: Final = 16_384
"""The most open connections. To accept another, the gateway closes the one idle for longest."""

BLOCKING_FRACTION: Final = 0.75
"""The part of the connections that may carry blocking queries; the rest is for other requests. One
client gets at most half of each."""

MAX_BUFFERED_BYTES: Final = 512 * MIB
"""The memory for large bodies of requests and responses. One client gets at most half."""

MAX_SLOTS: Final = 64
"""The most operations that one client has in progress in the cluster. Further ones queue."""

MAX_QUEUE_TIME: Final = 10.0
"""For how many seconds a request waits behind other requests of the same client."""

CLIENT_TIMEOUT: Final = 30.0
"""The seconds that a client has to send a head or a body, or to read a part of a response."""

IDLE_TIMEOUT: Final = 120.0
"""For how many seconds an idle connection stays open. Go's clients reuse one for up to 90 s."""

MAX_ATTEMPTS: Final = 64
"""How often a request tries again because of concurrent writes, before it fails."""

LISTING_TIMEOUT: Final = 3.0
"""For how many seconds a listing is repeated while its locks keep changing."""

TOKEN_CACHE_TIME: Final = 1.0
"""For how many seconds a revoked token may still work."""

STOP_TIMEOUT: Final = 10.0
"""The seconds that requests in progress get when the gateway stops."""
