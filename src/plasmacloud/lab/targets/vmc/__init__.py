"""The VM suites: hosts lose power or freeze, and the checks use what the guests wrote to their disks.

Every machine runs `plasma server` with the configuration, certificates and store records that `plasma cluster init` and
`join` would give it. The cluster uses TLS and is closed. A scenario leaves out the roles that it does not touch. The
lab enters an operator's commands on a further machine, `client`, and learns the cluster's state from the store's public
records. With `--store etcd`, the supervisor runs etcd in the place of the store role. The machines inherit the
variables of `LONG_TIMERS` from the lab. Set them only for scenarios whose fault lasts until the VMs have recovered.

The cluster has the default settings. Only the scenarios that race a restart against a stale instance or a migration set
the restart delay to 0 s. `PLASMA_LAB_RESTART_DELAY` changes the delay of the scenarios that work with any.

A role that a fault kills is restarted by its supervisor, with the usual backoff, unless the fault is a lasting outage.
Any other exit of a role fails the check `completed`, even if the supervisor repairs it. The evidence has each machine's
`server.toml` as a note in `events.jsonl`, and the logs as `logs/MACHINE-server.log` and `logs/MACHINE-ROLE.log`.

Consecutive scenarios with the ticker share a cluster if they need the same machines and roles, and the earlier one has
passed. Each deletes the previous VMs and launches its own, and a note in its evidence names the earlier scenarios.
Tracking writes for power cuts slows the servers down, so a scenario without power cuts takes over such a cluster only
with `--untimed`. To get a fresh cluster, run the scenario alone.

In `vm-host-death`, the lab cuts the host's link first, so that no closing packet leaves, and then kills all its
processes at once. In two of five trials the host also has the store's leader, and odd trials prefer the host of the
active VM controller. The host is then powered on and must recover.

The evidence has these additional files:

- `history.jsonl`, `other-ticks.jsonl`: the test guests' writes (ticks), of affected and unaffected VMs.
- `records.jsonl`: every change of the VM records in the store, with revisions.
- `situations.jsonl`, `processes.jsonl`: what ran where at each fault; all QEMU processes after each trial.
- `consoles/`: console output on the failed host.
- `disks/`: the guest's log after each trial; read it with `zcat trial-1-vm1.raw.gz | xxd -s 512`.

By default, three hosts have the roles `store` and `host`, a fourth machine serves the disks, and two VMs run. With
`--clients 1`, there is one VM. `vm-store-lost` kills two store members for 8 s, or freezes them in every second trial,
and `--minutes` sets the total length of its outages.
"""
