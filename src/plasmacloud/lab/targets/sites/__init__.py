"""Two sites that replicate metrics, objects or VMs, and the loss of one of them.

- `site-loss`: Two clusters of three machines, 25 ms apart each way, replicate metrics and objects. The first loses
  power under load, and the second is promoted. The first returns with its old data, is then replaced by an empty
  cluster, and takes over again. The RPO, from the oldest unreplicated write to the power cut, is at most 10 s. The RTO,
  from the power cut through an immediate `promote` to the next write, is at most 30 s. The returning site overwrites
  nothing, no other write is lost, and both sites end with equal data.
- `vm-site-loss`: Two clusters of one machine, 25 ms apart each way, replicate the reference Linux VM. The first loses
  power. At most 5 s of transactions are lost, the VM runs within 10 s of `plasma site promote`, and its file system and
  database are intact. The first site returns while the second is off, and keeps its VM off and its unsent writes. After
  its demotion, a switchover back loses nothing, and both sites are equal.
- `vm-site-round-trip`: Of 20 replicated VMs on two networks, one with UEFI and a TPM, some are renamed, deleted or
  recreated. Their site loses power. The second, which has one network, takes over and unpairs. After a new pairing and
  a failback, the specifications are unchanged, and the disks have every write.
"""
