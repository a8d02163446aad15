"""No writer of a contended key starves, whatever the others do.

A rule for write turns that suits the programs it was made for may starve another one. So this
checker draws random *mixes* of programs (:mod:`.mixes`), and runs each in the simulation
(:mod:`.run`). The same seed gives the same run. It draws only programs that the manual promises to
serve (:attr:`.Writer.can_win`). In a third of the mixes, members and writers stand in several
regions (:mod:`tests.checkers.geography`). In a quarter, an fsync takes 1 to 30 ms, on all members
or on one. In a fifth, each call has a timeout of four to six round trips. Some mixes also have
*bystanders*: programs that need not win, but must not hold the others up.

A *lap* is the sum of all writers' round trips, fsyncs and work: what it would take to serve each
once. A mix fails if a write with all its retries takes too many laps, or a call times out although
its timeout is long. :mod:`.named` has mixes that have defeated some rule, and
:mod:`.bugs` has rules that are known to starve somebody, and must be caught.

``python -m tests.checkers.starvation --seeds 300`` runs many mixes; ``--seed N`` shows one.
``--named`` runs each named mix with 20 seeds.
"""
