"""What runs a measurement. The tests use the cluster, the relay and the certificates too.

`cluster` starts acceptor processes, `relay` delays their links, and `certificates` secures them.
`load` describes a load and starts its client processes: `worker`, `sync_worker`, and
`ordinary_worker` with the callers of `ordinary`. `usage` reads what processes have used,
`statistics` summarizes samples, and `progress` shows how far a run is.
"""
