"""What an acceptor does in the background. Only here does it act as a client of its cluster.

Read the modules in this order:

- :mod:`.attestation`: asks the members whether the acceptor has forgotten its votes (R10)
- :mod:`.background`: starts the jobs; :mod:`._retry` repeats them
- :mod:`.catchup`: learns what the acceptor has missed, with :mod:`._log_reader` and
  :mod:`._learner`; :mod:`._pacer` paces the copy of a newcomer
- :mod:`.settling`: finishes the writes of clients that have failed
- :mod:`.abandoned`: finishes the reconfigurations of clients that have failed
- :mod:`.thawing`: ends the steps of purges whose clients have failed
- :mod:`.expiry`: deletes the values that nobody has renewed; :mod:`._intents` ends the
  transactions of clients that have failed
- :mod:`.peers`: tracks the members that cannot be reached
- :mod:`.scrubbing`: looks for damage on disk
- :mod:`.directory_watch`: notices a mount over the directory, and deleted files
- :mod:`.epoch_log`: logs changes of the members, and stops an acceptor that was removed
"""
