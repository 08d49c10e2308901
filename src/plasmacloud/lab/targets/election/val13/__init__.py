"""VAL13, the leader election failover validation, exactly as specified (names, ports, timing and evidence).

For `failover_ms`, the lab counts `acquired leadership` lines in the follower's current log, starts the clock and sends
the signal. It then polls the log every 50 ms until the count rises. The value 99999 means that it never rose.

`rto_ms` is the client's view: the longest time without an acknowledged write around each loss of a leader. It is also
reported separately for SIGTERM and SIGKILL, and excludes PostgreSQL's own downtime. Throughout the run, a client sends
a new fenced write to `PUT /v1/probe/{key}` every 10 ms, with a 500 ms timeout. It uses the server that acknowledges,
and alternates when neither does. Every acknowledged write must end up in PostgreSQL with the epoch that acknowledged
it.

Besides the usual files, `val13/` contains:

- the specification's files, such as `val13-03-failover-timing.txt` (`failover_ms=N signal=TERM`), `val13-report.txt`
  and `val13-report.json`;
- one log for each start of a server, `val13-nodeN-sM.log`;
- `val13-leader-epochs.jsonl`, and with `--trials` also `val13-trials.txt`.

The servers `cp-val13-node1` and `cp-val13-node2` poll for the lock every 200 ms, send keepalives and check the quorum
every 500 ms, and require no synchronous replica. If a port is in use, the lab names its holder and does nothing.

The lab adds its common checks to the specified ones. It also requires a client outage of at most 5 s, one leader per
epoch, durable epochs without gaps, and that no write of an older epoch is accepted after one of a newer epoch.
"""
