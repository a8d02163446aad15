"""Sockets, names, TLS and HTTP. Nothing here knows of Paxos.

Read the modules in this order:

- :mod:`.stream`: byte streams that send and receive without blocking
- :mod:`.names`, :mod:`.dial`: look up a host, and connect to one of its addresses
- :mod:`.accepting`: the accept loop of every server
- :mod:`._tls_stream`, :mod:`._tls_handshake`: mutual TLS
- :mod:`.pem`, :mod:`._x509`, :mod:`.certificates`: what certificate files hold
- :mod:`.tls`, :mod:`._tls_renewal`: reloading those files, and the rights of connections
- :mod:`.http`: the server of the monitoring endpoints, the gateway and the playground
"""
