"""Two sites that replicate metrics and objects, and the loss of one of them.

- `site-loss`: Two clusters of three machines, 25 ms apart each way, replicate metrics and objects. The first loses
  power under load, and the second is promoted. The first returns with its old data, is then replaced by an empty
  cluster, and takes over again. The RPO, from the oldest unreplicated write to the power cut, is at most 10 s. The RTO,
  from the power cut through an immediate `promote` to the next write, is at most 30 s. The returning site overwrites
  nothing, no other write is lost, and both sites end with equal data.
"""
