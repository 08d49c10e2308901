"""Measures how a cluster handles machines that are sick but not dead. It uses the cluster storm's faults and model.

Three machines in namespaces run `plasma server` with the roles store, pool, host and api, with TLS, the default
timers and no restart delay. Each case launches three new VMs with two replicas. Their guest is the storm's boot sector,
which writes 512 bytes and reads 4 KiB twice a second. `--seed` decides which machine is struck. The fault stays until
the cluster has done all that it must, or for about 40 s. The lab then repairs it, waits until any machine may die,
compares every replica with the acknowledged writes, and deletes the VMs.

The system disk is the data directory of `h3` without its pool. The lab intercepts writes and syncs there, but not reads
or changes to directories, and the file system still reports free space. Console logs cannot be written meanwhile, so
the lab follows the guests' progress in their replicas. The disks have only 3 MiB, so no case interrupts a long resync.

In `EVIDENCE/partial-failures`, `outcomes.jsonl` has the measurements and the statement that named each cause.
`transcript.txt` has every request, fault and change of the status. If a cluster does not heal, the lab saves its VM
records in `records-N.txt` and forms a new one. The logs of each cluster are in `logs/round-N/`.

The storm's properties `data` and `healing` must always hold, and only guests of the sick machine may restart.
`cases` has the requirements of each case. These are the faults whose names do not describe them:

- `link-dying`: the link is down for 1.5 s, and fails 5 s later.
- `link-lossy`: a machine loses 20 % of its packets in each direction.
- `link-partial`: a host reaches its VM's secondary replica, but not the primary.
- `link-flapping`: a link goes down and up every 4 s, three times.
- `mtu-black-hole`: the machines use an MTU of 9000, and one switch port drops packets above 1500 bytes.
- `switch-reboot`: no machine has a carrier for 40 s, and one port forwards 10 s later than the others.

A cause counts as *named* when `GET /v1/status` has a statement with both the cause and the machine or VM. That time
begins after the injection, and the lab asks a healthy machine every 0.5 s. The *stall* is measured from the beginning
of the injection until the cluster has healed; for `switch-reboot`, it begins when the last link returns. A machine is
*avoided* if a new VM is not assigned to it.
"""
