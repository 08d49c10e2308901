"""The lab target for whole clusters: three machines that are set up and operated with `plasma cluster`.

Among its scenarios are these, each with its steps and with what must hold:

- `disaster-recovery`: An encrypted backup is taken, all machines lose all files, and the cluster is restored. The CA,
  settings, users, networks, images, VM identities, and all ticks, objects and samples from before the backup are back.
  RPO is the age of the VM's backup at the loss; RTO lasts from `init` until the VM ticks.
- `cluster-links`: The machines have three networks. Ports lose carrier, drop one direction, lose 20% of packets or get
  a wrong MTU, and a switch stops forwarding. The founder changes its addresses, with an interruption. Finally, one pair
  is cut on all networks. No fault of one network restarts a guest, and no tick is lost. The status names each fault
  within 15 s. Disks and migrations use the storage network. RTO is the longest stall of a guest's writes.
- `cluster-ups`: Each machine gets SIGTERM at its time in one of the `ups_orders`, which `--only` selects, and loses its
  power as soon as `plasma server` has exited. Each host has a guest that needs 10 s to shut down and then counts that
  on its disk and its console. After the next boot, both replicas must have that count, unless the switch was dark. RTO
  lasts from that boot until a guest ticks.
- `cluster-acceptance`: `plasma lab accept` runs with power cuts, is interrupted, is killed, and meets a drive that
  ignores flushes. It runs only when it is named, and `--only` selects its checks. The command passes the sound cluster,
  names the lying drive, and leaves no fault or project behind. A support bundle is collected while a machine is off.
"""
