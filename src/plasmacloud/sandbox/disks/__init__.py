"""Disk faults: a power cut drops unsynced writes, writes and syncs are slow, hang or fail, or the disk is full.

They need no privileges and no changes to the program under test. Linux lets a supervisor intercept the system calls of
another process (seccomp_unotify(2)): `launch` starts a node under such a filter, and `supervisor` answers the calls.
For power cuts, the supervisor keeps an `undo_log` of each file. To simulate a full disk, `small_disk` gives the node a
tmpfs in its own mount namespace.

After a power cut, the effect of each call is as follows:

- `write`, `writev`, `pwrite`, `pwritev`, `pwritev2`, `sendfile`, `splice`, `copy_file_range`, also with `O_DIRECT`:
  undone unless the file was synced afterwards.
- `truncate`, `ftruncate`, `O_TRUNC`, `fallocate`: undone unless the file was synced afterwards.
- `fsync`, `fdatasync`, `msync`, a write with `O_SYNC`, `O_DSYNC`, `RWF_SYNC` or `RWF_DSYNC`, a reflink clone:
  everything written to that file so far is kept.
- `sync`, `syncfs`: everything written to all files of the node so far is kept.
- `sync_file_range`, `close`, the end or restart of a process, the passing of time: these make nothing durable.
- creating, renaming, linking and deleting files or directories; permissions: always kept, even if the directory was not
  synced.

These scenarios of the lab cut power, and roll back these files:

- `power-loss`, `torn-write`, `fsync-error`: the data directory of each node that is hit, on any target.
- `s3-node-failure` and the `flaredb-…` scenarios: the data of the service and of the store member on that machine.
- `patroni`, `patroni-etcd`: the directory of the primary's node, and that of the store member that fails with it.
- `pg_sigkill`, `sync_standby_lost` and `sync_failover` of `val13x`: the data directory of the database; what `initdb`,
  `pg_basebackup` and `pg_rewind` wrote counts as synced.
- `vm-…` scenarios in which a machine loses power, except `vm-second-copy`: the machine's store member and storage
  server, but not a shared directory, and not the keeper's directory with the guests' console logs.
- `prismnet-…` scenarios in which a host loses power: the host's store member, but not the databases of OVN and Open
  vSwitch.

Other scenarios avoid tracking writes, because each intercepted call waits for the supervisor, even a write to a socket.
Latencies with and without tracking are therefore not comparable.
"""
