"""The gateway: the keys and sessions of Consul's HTTP API, served by a client of the cluster.

Read the modules in this order:

- :mod:`.stored`: what the gateway keeps in the cluster
"""
