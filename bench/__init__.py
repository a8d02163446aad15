"""Measurements of paxoskv, beside etcd: ``python -m bench``."""
