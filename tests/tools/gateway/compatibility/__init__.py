"""Gateways beside a real Consul, and under programs that were written for Consul.

``nox -s gateway`` runs these tests, and skips those whose program is not installed. A plain
``pytest`` leaves them out. All run on a :mod:`.deployment` with TLS, HTTPS and tokens.
"""
