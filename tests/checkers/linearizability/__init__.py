"""Checks whether the calls that clients made are those of a linearizable store.

The checkers know nothing of the store under test. :mod:`.history` records what clients called and
were told, and when. :mod:`.versions` checks that in about O(n log n), with one window of time for
each version, and asks :mod:`.wins` who may have written it. :mod:`.search` checks small histories
against the sequential specification, by trying all orders. :mod:`.holds` checks that a lock has one
holder at a time. :mod:`.transactions` checks calls on several keys.
"""
