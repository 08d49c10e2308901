"""Scenarios with the Linux guest, on three machines that each run a host, a store member and a storage server.

They run the *reference VM*:

- Name: `vm1@shop`, in a project of its own.
- Guest: The built-in image `linux`: Debian's kernel, ext4, and SQLite with `synchronous=FULL`. It commits numbered
  transactions and prints each one on its serial console after `COMMIT` has returned. The lab reads that console from
  outside, every 20 ms.
- Data volume: A second, sparse volume of 1 TiB with 48 MiB of cold data. The guest writes blocks of 4 KiB and 1 MiB to
  it. The pool's overcommit limit is raised, so that any file system can hold it.
- Snapshot: Of both volumes, taken while the guest writes, before the first fault. It needs 1 GiB of free space besides
  the data.
- NIC: On the project's built-in network `lan`, with an address from DHCP.
- Client: On a fourth machine. It sends ten requests a second over TCP, through `plasma vm forward`. While it gets no
  answer, it opens a new connection every 0.5 s.

In `vm-power-cut`, each machine has a second link to a second switch, and a power cut silences both at the same instant.

A power cut discards every write that was not synced. In `vm-power-cut-all`, the machine that stays off has the primary
replica in odd trials and the secondary in even ones. It is switched on only after the trial has been measured and its
disks have been inspected, because the next trial needs three machines. The other two start again at once; real machines
add their own boot time.

After each fault the lab waits for new commits and for a reply to the client, pauses the VM, and inspects every in-sync
replica. Once the disk has all its replicas again, the lab reads the snapshot on each of them.

The check `running` limits the time from the fault until the VM runs, and `rto` the time until it commits. For a
migration, they limit the pause and the longest time between two commits. With `--untimed`, the limits are 300 s,
because an emulated guest boots slowly on a busy computer.

The evidence has each inspection in ``inspections.jsonl``, and what each boot found in ``boots.jsonl``. The other
observations are in ``replies-VM.jsonl``, ``snapshots.jsonl`` and ``resyncs.jsonl``.
"""
