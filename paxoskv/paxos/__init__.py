"""Paxos alone: no I/O, no clock, no randomness, no trio. Messages in, messages out.

Read the modules in this order:

- :mod:`.messages`: ballots, proposals, votes, requests and replies
- :mod:`.acceptor`: rules R2, R3, R8 and R9
- :mod:`.quorums`: what is chosen, and rule R4
- :mod:`.operation`: the interface of the state machines that follow
- :mod:`.proposer`: decides one version (R4, R5), with :mod:`.ballots` and :mod:`.prospects`
- :mod:`.reader`: reads one version, or finds the latest (R6)
- :mod:`.appender`: writes the version after the latest (R7), with :mod:`.append_proposer` and
  :mod:`.tops`
- :mod:`.scanner`: reads a page of keys
- :mod:`.requests`: requests as they travel, and their usual answers
- :mod:`.round`: what many calls ask at once; only a call with an unusual answer needs an operation
- :mod:`.eras`, :mod:`.handover`: how the members change (R13)

The server, the client, the tests and the model checker all run this code.
"""
