"""The canary server: a small replicated store that is deliberately BROKEN. Use it only to test the lab.

It implements enough of the etcd v3 API for the lab, elects a leader, forwards writes, replicates and recovers, so it
looks healthy in a demonstration. But it acknowledges a write that is only in one process's memory: replication follows
up to 50 ms later, and the disk write up to 200 ms later. Killing the leader or all nodes under load loses acknowledged
writes. A lab that does not detect this is broken.

``--stale-reads`` adds a defect that shows without any fault: a follower serves linearizable reads from its local state.
Only the contended-keys workload detects it.

With ``--write-through`` the server writes to its file before acknowledging, but never syncs. A single such node
survives SIGKILL; only a power cut that drops unsynced data exposes the defect.
"""
