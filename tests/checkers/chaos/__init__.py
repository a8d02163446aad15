"""Real processes under everything that can happen to them, and a check of what clients saw.

Each seed draws its features, such as TLS, asyncio clients, locks, backups, gateways and wiped
volumes. ``--help`` lists them, and ``--with`` and ``--without`` force one. A run checks that:

- some writes and reads are acknowledged while faults are active;
- the history is linearizable, locks are mutually exclusive, and a semaphore has at most ``n``
  holders;
- no job is lost, has two holders, runs again after its deletion or during its retry delay, and the
  queue drains;
- `VersionTaken.latest` is chosen, and a broken backoff function leaves no unreported write;
- distant writers of a busy key learn each other's versions by Await, and are part of that history;
- a write or a `settle` whose version is dropped gets the right answer from the winner it is told;
- at most one call wins a version, and one repeat of a `set` hears of an earlier attempt's win;
- blocking writes that bypass trio are part of that history, also if trio continues them, Ctrl-C
  interrupts them, or the process forks; the :mod:`.direct_writers` meet faults only with ``lulls``;
- no process exits unexpectedly, and an old copy of a member's directory is refused;
- a member leaves alone a volume that is mounted over its directory;
- the status shows a newcomer's progress, and each line of a JSON log is one object;
- the members finish a reconfiguration whose command was killed;
- watches and mirrors catch up and leak nothing, and every TTL expires;
- a watch with `every=True` delivers each acknowledged change once and in order, or raises;
- over HTTP, a lock never has two holders, no ``cas`` is lost, no listing is torn, no blocking
  query misses a change, and the keys of ended sessions are deleted without a reader;
- a read-only client is part of that history, and is denied every write;
- each backup contains every write that was acknowledged before it began;
- a repeated import writes each key once, and never replaces a value with a TTL;
- no `add` is lost or counts twice, and `delete_prefix` deletes only what it should;
- transfers in a bank are atomic and strictly serializable beside plain calls, each takes effect as
  its caller was told, snapshots, backups and `get_many` have the right sum, no holder that has lost
  its lock gets past a fence, and no watch shows an intent;
- purges lose no live key, bring no deleted one back, and let no version be used twice;
- every member eventually learns every key.

:mod:`.features` is what a run combines. :mod:`.proxy` is the network, with the distances between
:mod:`.regions`, and :mod:`.machines` the processes: an :mod:`.acceptor` or a :mod:`.client`.
:mod:`.workload` is what a client calls, with :mod:`.late_writes` and :mod:`.repeats`,
:mod:`.holder` what it holds, :mod:`.watcher` what it watches; :mod:`.adapters` gives it the sync or
the asyncio API. :mod:`.cluster` replaces members, and :mod:`.strays` is another cluster.
:mod:`.gateways` serve the :mod:`.http_clients`, who must notice a :mod:`.broken_gateway`.
:mod:`.bank` has the transactions, which :mod:`.stalls` holds up. :mod:`.broken_member`,
:mod:`.broken_client`, :mod:`.broken_bank` and :mod:`.broken_audit` have further bugs that a run
must find. :mod:`.audit` watches every change.
:mod:`.nemesis` causes the faults, :mod:`.checks` is what must hold afterwards, :mod:`.summary`
prints the result, and :mod:`.run` is all of it.

``python -m tests.checkers.chaos --seconds 60 --seed 7`` runs it, and ``--total 3600`` goes on with
further seeds for an hour. The seed decides the features and which faults hit which processes, but
not how the processes are scheduled, so two runs with one seed differ. With ``--down 1``, one member
stays down during all faults, so that writes ask the pair. The summary counts the pair votes.
"""
