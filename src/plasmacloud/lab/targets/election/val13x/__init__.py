"""VAL13X extends VAL13 with partitions, frozen leaders, kills under load, standbys, poolers and split brain.

VAL13X runs two election servers with default timers on separate hosts, and two databases, of which the second becomes
the standby. A client sends a new fenced write every 10 ms through every fault, and six more clients read and write a
few shared keys. The lab picks free ports, or PORT to PORT+3 with `--port-base PORT`.

Given `unshare`, `nsenter`, `ip`, `nft`, and either user namespaces or root, each host is a network namespace on one
bridge, and a partition is a rule on that bridge. The namespaces have no names on the machine and disappear with the
process that created them. Without these prerequisites, hosts connect through loopback proxies, which forward nothing
during a partition. The evidence records which kind was used.

The lab reaches every service through a loopback port that partitions do not affect. Unlike a real network, that port
accepts and drops connections to a server that is down, so those writes count as unknown instead of refused. A
partitioned proxy also accepts new connections.

Besides the usual files, `val13x/` contains `val13x-report.txt` and `.json`, `val13x-leader-epochs.jsonl`,
`val13x-audit.jsonl`, `val13x-09-pooler.txt`, `val13x-10-split-brain.txt` and one log for each start of a server.
`val13x-facts.jsonl` records every stale write attempt, the servers' quorum reports and the output of `plasma ha`.
"""
