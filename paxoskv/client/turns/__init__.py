"""Keeps the writers of one key from duelling. No safety rule depends on the turns.

Read the modules in this order:

- :mod:`.contention`: the ``with`` block of a write, which owns the key's lock and the turn
- :mod:`.state`: when to queue for a turn, and how long to keep it
- :mod:`._queueing`: asks for turns, and passes them on
- :mod:`._key_locks`, :mod:`._coordinators`: where a writer waits, in its client and at an acceptor
- :mod:`._standby`: how the next writer learns the current one's version from the votes
- :mod:`._contest`, :mod:`._set_loop`: how a `set` waits for its turn, and learns that it has lost
- :mod:`._retries`: which `get` takes the turn for the `set` that follows
"""
