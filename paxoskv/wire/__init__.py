"""What travels between clients and acceptors, as ``docs/protocol.md`` specifies it.

Nothing here does I/O, which is in :mod:`paxoskv.net`. All input is untrusted.

Read the modules in this order:

- :mod:`.messages`: the table of all requests and replies
- :mod:`.fields`, :mod:`.codec`: the field types in that table, and the code that interprets it
- :mod:`.access`: which right each request needs
- :mod:`.space`: which writes go on while the members are short of disk space
- :mod:`.frames`: batches of messages, as length-prefixed CBOR
- :mod:`.greeting`, :mod:`.epochs`: the handshake, and notices of a new epoch
- :mod:`.changelog`: the entries of a change log
- :mod:`.founding`: the messages between ``bootstrap`` and a member that has no cluster yet
"""
