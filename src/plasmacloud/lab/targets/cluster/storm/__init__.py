"""The cluster storm: random operations on an installed cluster, with faults during them, judged by a model.

`generator` draws a `schedule` from `operations` and `faults`, and `rounds` executes it on a `rig`. The pure `model`
says what must be true, and `healing`, `audit`, `status_judge` and `cleanup` compare the cluster with it.

It looks for failures where two things meet, such as a rollback and a restart. The cluster is closed and uses TLS, and
the storm operates it only through the HTTP APIs and `plasma` commands. Each guest appends records that determine every
byte of its disks, so the model can tell which moment of which VM a copy shows.

Each round enables eight operations and three faults, and uses up to four VMs, in some rounds in a second project. Four
times, it runs about five operations under one or two faults, waits for the cluster to heal, and *audits* it. It then
starts the stopped VMs, restores the backups that it has not read yet, and deletes everything. An object and a metric
sample are written every two seconds throughout. A round ends early if data is wrong or the cluster does not heal. The
next round gets a new cluster if the old one cannot be emptied.

A request with an unknown outcome may have all of its effects or none. No fault destroys the last good copy, so no loss
is excused.

A starved computer interrupts the cluster by itself. If the lab is delayed by 1.5 s, it therefore excuses expired
leases, blamed machines and full copies until the next audit. `--untimed` always does so, and raises both thresholds to
120. Above a load average of four per core, the deadlines also stretch with the load, up to eightfold.

The operations that switch machines off, and those for recovery, first wait for the current faults to end. After
`restore-store`, settings may be older but data may not. Deleting everything must then also free the disks, snapshots
and images that are newer than the backup, and the next round gets a new cluster. The machines run no OVN and the guests
send no packets, so the network operations test only the records. The console is not used, and the EC2 API only
terminates instances.

A round with one of the `operations.sites` has a second site of one machine. All its VMs are replicated, and each audit
requires that the `standbys` catch up. Those operations also crash the second site, and promote it beside running
guests. A round with `restore-store` has no second site, because the model does not predict the roles in a restored
store.

The hosts' lease is 8 s. A round with `cable-replug`, `switch-reboot` or `ups-shutdown` has the restart delay of a new
cluster, and the other rounds have none.

If `--only` names operations, no others are drawn, and likewise for faults. With Ceph, the steps for replicas, zones,
sites, drives, pool files and the system disk are left out. Audits then read the volumes through the API, and RBD images
and Ceph users count as leftovers.

With `--released`, the cluster runs an earlier release, which refuses newer operations. If its system calls cannot be
intercepted, the `disk-` faults are not injected, and power cuts only kill processes.
"""
