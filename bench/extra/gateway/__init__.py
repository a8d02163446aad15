"""``python -m bench gateway``: a gateway beside Consul. Tests use the servers and the client too.

`client` sends HTTP requests, and `servers` starts gateways and Consul. `measure` takes the figures,
`table` shows them, and `command` has the options.
"""
