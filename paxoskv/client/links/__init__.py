"""A client's connections to the members of its cluster.

Read the modules in this order:

- :mod:`.cluster`: the current epoch, a link to each member, and how to ask one of them
- :mod:`.pending`: a frame, and one acceptor's response to it
- :mod:`.link`: carries frames to one acceptor, over one connection after another
- :mod:`._connector`: opens those connections, backs off, and records the failures
- :mod:`._handshake`: TLS and the greeting, once :mod:`paxoskv.net.dial` has connected
- :mod:`._connection`: one connection: receives the responses, and detects silence
- :mod:`._sending`: writes frames without blocking, and limits how many are unanswered
- :mod:`.randomness`: keeps the copies of a snapshot of a client apart (R5)
- :mod:`.points`: notices a rollback of the members (R10)
- :mod:`.outages`: logs when a member is lost, and when it answers again
- :mod:`.idle`: a timeout that spares a transfer that is advancing
- :mod:`.subscriptions`: the watches at one acceptor, and their flow control
- :mod:`._discovery`: which cluster the user's addresses mean (R10)
- :mod:`.remote`: a connection outside of any cluster, for founding and joining one
"""
