"""Additional clients that some scenarios use: lease holders, read probes and watchers.

Read probes send linearizable reads to selected nodes, over dedicated connections opened before the fault. Each read
asks for the newest acknowledged key. It is stale if that key is missing, or if its revision is below one that was
acknowledged, or returned by another linearizable read, before it was sent. In `pause`, reads sent after the new leader
has acknowledged writes wait in the frozen leader's socket, so an old leader that answers from memory is caught in the
first trial.

To check linearizability, 8 more clients contend for two keys on the same nodes, at 64 operations per second in total.
Half are reads, and the rest are writes and compare-and-sets on the value or the modification revision.

`watch-recovery` adds 50 transactions per second to 200 ordinary writes per second. Each transaction puts two keys and
deletes the previous two, which makes a partial revision detectable. Six clients watch that range over the raw etcd
protocol and record every message. Three stay on their node until it fails, and two switch nodes at will. One sleeps
until its revision is compacted, rereads the state and resumes from there. Without network namespaces, nodes are frozen
instead of partitioned, which the events record.

A store counts a lease's TTL from when it processed a renewal, but the holder knows only when the renewal was sent and
answered. `lease-expiry` therefore uses two bounds. The keys must exist until one TTL after the last successful renewal
was *sent*. The upper bound is one TTL after the last possibly successful renewal was *answered*, or one TTL after a new
leader began serving if that is later, because a new leader resets every lease's TTL.
"""
