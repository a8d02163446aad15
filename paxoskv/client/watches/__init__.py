"""Waits for a newer version of a key, or for changes under a prefix.

Read the modules in this order:

- :mod:`.watching`: the watches of one client
- :mod:`.recaller`: asks for the versions that a watch has skipped
- :mod:`.waits`: what one of them waits for, and its subscriptions at the acceptors
"""
