"""No client of a contended key starves or loses its lease, whatever the others do.

A rule for write turns that suits the programs it was made for may starve another one. So this
checker draws random *mixes* of programs (:mod:`.mixes`, :mod:`.draws`), and runs each in the
simulation (:mod:`.run`). The same seed gives the same run. The programs write (:mod:`.writers`), or
use a lock, a semaphore or a kept value (:mod:`.leases`). The draw also decides the regions, the
disks, the order of the coordinators, and whether a member is down or sick (:mod:`.sicknesses`).

It draws only programs that the manual promises to serve (:attr:`.Writer.can_win`), and
*bystanders*, which need not win, but must not hold the others up. In a fifth of the mixes, calls
have a timeout of four to six round trips, and are retried. Otherwise TTLs, and the timeouts of a
healthy cluster, are those that the manual advises (:mod:`.advice`).

A *lap* is the sum of all programs' round trips, fsyncs and work: what it would take to serve each
once. A mix fails if an operation takes too many laps, a call times out although its timeout is long
enough, or a program loses its lease or its wait for one (:mod:`.results`). :mod:`.named` has mixes
that have defeated some rule, :mod:`.known` has the failures that are expected, and :mod:`.bugs` has
rules that are known to starve somebody, and must be caught.

``python -m tests.checkers.starvation --seeds 300`` runs many mixes; ``--seed N`` shows one.
``--named`` runs each named mix with 20 seeds. ``--against COMMIT`` also runs the mixes with the
package of that commit (:mod:`.earlier`), and lists those that did better (:mod:`.comparison`).
:mod:`.tradeoffs` has those that are expected.
"""
