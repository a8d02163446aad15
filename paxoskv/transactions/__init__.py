"""Transactions: several keys change together, or none does (rule R14).

They use ordinary keys, and *intents* (:mod:`paxoskv.intents`). Each step is one round trip:

1. Read the keys, and call the function.
2. Write a *staged* intent, with the old and the new value, as the next version of each written key.
3. Read all keys again, and the pause of backups. The transaction takes effect just before this
   read: it then holds all written keys, and all others are unchanged.
4. Write the *record*, an intent that lists the staged ones. **This is the decision.**
5. Write the new value above each staged intent.
6. Only then, delete the record. The caller does not wait for this.

If a step up to 4 loses, the old values are written above the staged intents, and it all begins
again. A single written key needs no record: step 5 decides. A snapshot is steps 1 and 3.

If the client dies, its intents expire, and the members finish or undo its work
(:mod:`paxoskv.member.jobs._intents`). They abort by taking the record's version, so one Paxos
instance decides, and no clock matters. The record stays the latest version of its key for as long
as anybody needs it, and the latest is never dropped (R9).

Read the modules in this order:

- :mod:`._plan`: runs the caller's function, and notes which keys it has used
- :mod:`._transaction`: step 1, the write turns, and the retries
- :mod:`._attempt`: steps 2 to 6, in a task that the caller cannot cancel
"""

from ._plan import Compute, Function, Plan, Seen, Writes, check_size, planning, written_version
from ._transaction import transact

__all__ = [
    "Compute",
    "Function",
    "Plan",
    "Seen",
    "Writes",
    "check_size",
    "planning",
    "transact",
    "written_version",
]
