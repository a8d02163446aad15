"""What travels between clients and acceptors, as ``docs/protocol.md`` specifies it.

All input is untrusted. Read the modules in this order:

- :mod:`.messages`: requests and replies as arrays
- :mod:`.frames`: batches of them, as length-prefixed CBOR
- :mod:`.greeting`, :mod:`.epochs`: the handshake, and notices of a new epoch
- :mod:`.changelog`: the entries of a change log
- :mod:`.stream`: byte streams
- :mod:`.tls`, :mod:`.certificates`: mutual TLS
"""
