"""No writer of a contended key starves, whatever the others do.

A rule for write turns that suits the programs it was made for may starve another one. So this
checker draws random *mixes* of programs (:mod:`.mixes`), and runs each in the simulation
(:mod:`.run`). The same seed gives the same run. It draws only programs that the manual promises to
serve (:attr:`.Writer.can_win`). In a third of the mixes, members and writers stand in several
regions (:mod:`tests.checkers.geography`). In a quarter, an fsync takes 1 to 30 ms, on all members
or on one.

A *lap* is the sum of all writers' round trips, fsyncs and work: what it would take to serve each
once. A mix fails if a call times out, or a write with all its retries takes too many laps.
:mod:`.bugs` has rules that are known to starve somebody, and must be caught.

``python -m tests.checkers.starvation --seeds 300`` runs many mixes; ``--seed N`` shows one.
"""
