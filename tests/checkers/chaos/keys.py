"""The keys and values to which the checks give a meaning."""

UNRECORDED = "~"
"""Keys with this prefix are in no history, since acceptors write them too. They sort last."""

LOCK = "~lock"
"""The key of the lock, and the prefix of kept values."""

SEMAPHORE = "~semaphore"
PERMITS = 2
"""The name of the semaphore, and the largest ``n`` that its clients give."""

EXPIRING = "~ttl."
"""The prefix of values that have a TTL."""

PERMANENT = "~permanent."
"""The prefix of values that have no TTL, and that no client deletes or overwrites."""

QUEUE = "~queue/"
"""The namespace of the jobs that workers claim, and of their locks."""

BANK = "~bank/"
"""The prefix of the keys that transactions write."""

AUDIT = "~audit/"
"""The prefix of the keys whose every change is watched."""

VAULT = "~vault"
"""The lock that fences some of them."""

HTTP = "~http/"
"""The prefix of the keys that clients of the gateways use."""

RESERVED_END = ".gateway0"
"""The keys of sessions and tokens sort before this, and all that are in a history after it."""

MARKER = "~permanent.marker"
"""Only the cluster under test has this key, so a new client can tell which one it has reached."""

FOREIGN = "of the other cluster"
"""Every value of the other cluster is a list of just this."""
