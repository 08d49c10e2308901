"""The scenario engine: plans, the cluster under test, the workload, the evidence and common checks.

By default, 200 sequential clients each write every 250 ms, evenly staggered, with a timeout of 250 ms. A new write
therefore starts every 1.25 ms even while the cluster is down, so outages have a resolution of a few milliseconds rather
than one timeout. The lab rejects combinations of `--rate`, `--clients` and `--op-timeout` that would lose this
resolution. Every write has a unique key and value, and is retried only in the two scenarios below. Network impairment,
watch and lease scenarios use lower rates, as do long storms.

In `rolling-restart` and `rolling-upgrade`, a write is a transaction that creates its key only if it is absent. The
client retries it on the next node for up to 5 s, whatever the previous outcome was. The history records one operation
with its number of attempts.

When a majority loses its disks, as in `quorum-recover`, acknowledged writes can be lost permanently. Clients pause
while the survivor is recovered, and a linearizable read then shows its starting revision. Acknowledged writes above
that revision are listed as `could-be-missing`; all others must be present. For ChainFire, the lab runs `plasma
chainfire recover --yes` and then exactly the command that it prints. For etcd, the lab starts the survivor once with
`--force-new-cluster`.

The lab requests a linearizable member list every 20 ms, records each change, and repeats a membership request until the
list reflects it. ChainFire members promote themselves. The lab adds etcd members, starts them with
`--initial-cluster-state existing` and promotes them. etcd allows no second learner, so a node that joins beside a dead
learner is added as a voter, which the events record.

etcd's status is not atomic: it reports the term of the last applied entry together with the current leader. On such
targets, a leader named under an inherited term counts only after the node has applied an entry from that leader. The
report shows how many responses were set aside.

During an upgrade, the lab polls each node's program version and cluster version every 50 ms.
"""
