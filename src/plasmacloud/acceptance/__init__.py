"""`plasma lab accept`: takes an installed cluster through faults under a guest's writes.

`plan` decides what may be done, `rig` connects to the cluster, and `steps` does it. Each machine applies its own faults
(`cluster.acceptance`), and the lab judges the evidence (`lab.targets.cluster.acceptance`).
"""
