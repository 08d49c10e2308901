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

These are the scenarios, each with its action and its pass condition:

- VAL13X-01 `sigstop_leader`: SIGSTOP to the leader, with writes waiting in its sockets; SIGCONT after 3 s. A newer
  epoch writes within 2 s; all waiting writes are refused; the old leader follows and never claims leadership again.
- VAL13X-02 `partition_leader`: Partition the leader from the database, both ways, for 2.5 s. A newer epoch writes
  within 2 s; the old leader steps down first, refuses writes, and follows after healing.
- VAL13X-03 `pg_immediate_stop`: `stop -m immediate`, then start. Both servers report the quorum lost, then healthy; a
  leader accepts writes.
- VAL13X-04 `pg_sigkill`: SIGKILL to the postmaster, drop unsynced writes, then start. As in VAL13X-03.
- VAL13X-05 `writes_through_kills`: SIGTERM to the leader, SIGKILL to its successor. At most 5 s without an acknowledged
  write each time.
- VAL13X-06 `stale_leader_write_refused`: Raise the epoch without telling the leader; write at once through the leader,
  and with the documented fencing SQL. All writes are refused, at least one with `stale-epoch`; the same SQL succeeds
  with the newest epoch.
- VAL13X-07 `sync_standby_lost`: With `--min-sync-replicas 1`, cut the synchronous standby's power for 4 s. The quorum
  is lost and not write-ready; no write sent meanwhile is acknowledged; everything recovers.
- VAL13X-08 `sync_failover`: Cut the primary's power, promote the standby, rewind the old primary as a standby, and
  restart both servers. Writes succeed before and after; epochs rise across timelines.
- VAL13X-09 `pooler_refused`: Start a server behind transaction-mode poolers: the lab's own, and PgBouncer if installed.
  Exit status 6; the error names the pooler; no leadership.
- VAL13X-10 `split_brain_detect_recover`: Make the election's row name a node without the lock; then let a foreign
  session take the lock. `detect` finds both; `promote-leader`, and `manual-reconcile` with `release`, resolve them;
  every step is audited.

The suite measures these times:

- `rto_stop_ms`, `rto_partition_ms`, `rto_term_ms`, `rto_kill_ms`, `rto_overtaken_ms`, `rto_primary_lost_ms`: A client's
  longest time without an acknowledged write.
- `takeover_*`: From the fault to the first write of a newer epoch.
- `step_down_ms`: From the partition until the old leader stepped down.
- `resume_pg_*`: Recovery time after the database accepts sessions again.

A scenario also fails if it loses an acknowledged write or does not finish, but is INCONCLUSIVE if the lab caused the
abort. The lab then repairs everything and continues. For linearizability, a shared key's version is its revision.

A scenario is also INCONCLUSIVE unless its fault is proven. The proof is the exit status of a killed process, the thread
states of a stopped one, the counters of a partition, or reading back a forged row or a stolen lock. A pooler is proven
by two statements of one connection that ran in different sessions.
"""
