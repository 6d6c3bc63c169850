"""Everything that depends on Ray's private interfaces. A lint rule keeps them out of other code.

| Modules | Purpose | Used on |
|---|---|---|
| `fork_server`, `launcher`, `tuned_start` | Quick, patient starts | Only `versions.TESTED` |
| `guards` | No outside requests; a Ray that lacks their hooks is refused | Every version |
| `cluster_node` | The nodes of a batch job, and their reports to the driver | Every version |
| `scheduling` | Placing an actor on a preferred node | Every version |
| `worker_logs` | Finding workers that die while starting; it only reads | Every version |
"""
