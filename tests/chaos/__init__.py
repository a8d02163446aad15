"""Real processes under everything that can happen to them, and a check of what clients saw.

:mod:`.proxy` is the network, :mod:`.machines` the acceptors and the clients, each a process of its
own; :mod:`.client` is such a client, :mod:`.workload` what it calls, :mod:`.holder` what it holds;
:mod:`.cluster` replaces members; :mod:`.nemesis` is what happens to them all; :mod:`.summary` what
came of it; :mod:`.run` is all of it.

``python -m tests.chaos --seconds 60 --seed 7`` runs it. The seed decides which faults hit which
processes, but not how the processes are scheduled, so two runs with one seed differ.
"""
