"""Shows that memory, descriptors and the store level off: ``python -m tests.soak.plateau``.

A process that fills a bounded cache looks like one that leaks. So this check first fills all
caches, at their real limits. It then goes on as long again, and fails if anything keeps growing.

- :mod:`.load`: the keys, and the client processes that write them
- :mod:`.caches`: how much work fills each cache
- :mod:`.run`: the members, their restarts and purges, and the samples
- :mod:`.verdict`: whether the samples show growth
"""
