"""The Patroni suite: unmodified Patroni and PostgreSQL on three nodes, with a three-member store as the DCS.

After each trial, the failed nodes restart and all replicas resume streaming. Patroni uses its minimum timers: `ttl` 20
s, `loop_wait` 1 s and `retry_timeout` 3 s. After a crash, replicas wait for the leader key to expire, so the `ttl`
accounts for most of the outage.

The trials take turns: a switchover, a power cut of the primary's node together with the store's leader, and a power cut
of the primary's node alone. Clients move to the next node when one rejects a write, as libpq does with several hosts. A
row's revision in ``history.jsonl`` is its timeline, shifted by 40 bits, combined with its transaction number.
"""
