"""What travels between clients and acceptors, as ``docs/protocol.md`` specifies it.

All input is untrusted. Read the modules in this order:

- :mod:`.messages`: the table of all requests and replies
- :mod:`.fields`, :mod:`.codec`: what its rows are made of, and the code that interprets them
- :mod:`.frames`: batches of messages, as length-prefixed CBOR
- :mod:`.greeting`, :mod:`.epochs`: the handshake, and notices of a new epoch
- :mod:`.changelog`: the entries of a change log
- :mod:`.founding`: what a member on an empty volume is asked
- :mod:`.stream`: byte streams
- :mod:`.tls`, :mod:`.certificates`, :mod:`._x509`: mutual TLS
- :mod:`.http`: the HTTP server for other clients, on the same streams
"""
