"""The machinery of a measurement. The tests use the cluster, the relay and the certificates too.

`cluster` starts acceptor processes, `relay` delays their links, and `certificates` secures them.
`load` describes a load and starts its client processes: `worker`, `sync_worker`, or `scan_worker`,
which runs the caller in `scans`. `usage` reads the CPU time and memory of processes, `statistics`
summarizes samples, and `progress` shows how far a run is.

`running` ends a measurement on a signal, `janitor` cleans up after one that was killed, and
`health` notices a member that has failed. `regions` puts processes into sites, and `simulated` has
the clock of a simulation.
"""
