"""Members that start on empty volumes: ``paxoskv start`` and ``paxoskv bootstrap``.

A process on an empty volume is a *blank* member. It cannot tell whether its cluster is yet to be
made, or exists and has lost this volume. A wrong guess either way loses writes: it would found a
second cluster, or vote as an acceptor whose promises it has forgotten. So a blank member never
guesses. It waits until a quorum of the cluster answers, or until ``bootstrap`` founds the cluster.

**An empty volume never votes as somebody who has promised.** An acceptor's id is drawn on the
volume that keeps it, and is in no image or setting. A member that joins always draws a new id, and
counts only once a reconfiguration has added that id (R13). That needs a majority of the old
members. So no write is lost while a majority keeps its volumes, and otherwise the cluster halts.

**There is never a second cluster.** Founding is a two-phase commit that cannot abort:

1. ``bootstrap`` collects the id of every member. Each must answer that it is blank: silence is not
   blank, because the silent one may be the last survivor of a cluster.
2. It offers all of them one *founding record*: a cluster id, the members' ids, the token base, and
   the checksum of a backup. A volume stores at most one record, ever, and only if the record has
   the volume's id, and exactly the addresses of the member's own ``--cluster``. The member then
   builds its data directory, with the backup's keys. It is now *prepared*, but does not serve.
3. Once all are prepared, ``bootstrap`` launches them. A member that misses this message launches
   when it meets any acceptor of its record's cluster, which proves that step 3 was reached.

Suppose that two records for the same addresses are both launched. All ids of a record are collected
before any member stores it, and all its volumes store it afterwards. So there was a moment at which
the record's volumes were at all the addresses. The two records share no volume. So between those
two moments, every volume of the first cluster was lost, and nothing is left of that cluster.

A majority would not do in step 3. Two runs could both find A, B and C blank. A and C take the first
record and serve; C is wiped; and B and the new C take the second.

Two runs at once could each get their record to some of the members, and block each other for good.
So they offer it to the members in the same order, and adopt the record that the first one has.

**A member replaces only its predecessor.** Any reconfiguration is safe for the data, but a second
process that was given a member's address by mistake must not evict that member. So a newcomer waits
until a majority reports that the newcomer answers at that address. It then swaps the two ids in one
reconfiguration, which never changes the number of members.

Not covered: a volume that is restored from a snapshot. :mod:`paxoskv.storage.history` detects that.

Read the modules in this order:

- :mod:`.blank`: a blank member, until it has a data directory
- :mod:`.bootstrap`: the coordinator of a founding
- :mod:`.replacement`: how a newcomer replaces its predecessor
- :mod:`.volume`: the files of a blank member, which survive a kill at any point
"""
