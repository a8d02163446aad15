"""Looks for what many uses of a public call leave behind in a client's process (rule R12).

- :mod:`.members`: a cluster in another process, whose own growth is therefore not counted
- :mod:`.clients`: what differs among the clients for trio, asyncio and threads
- :mod:`.uses`: one use of each call
- :mod:`.census`: counts objects, threads and descriptors

``tests/soak/plateau`` checks the members, and the caches that only ever new keys fill.
"""
