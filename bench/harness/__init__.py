"""The machinery of a measurement. The tests use the cluster, the relay and the certificates too.

`cluster` starts acceptor processes, `relay` delays their links, and `certificates` secures them.
`load` describes a load and starts its client processes: `worker`, `sync_worker`, or
`ordinary_worker`, which runs the callers in `ordinary`. `usage` reads the CPU time and memory of
processes, `statistics` summarizes samples, and `progress` shows how far a run is.
"""
