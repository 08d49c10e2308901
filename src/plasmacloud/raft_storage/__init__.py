"""The write-ahead log of ChainFire and FlareDB, and ChainFire's state files and snapshots.

The disks of VMs are in `plasmacloud.vmc.storage`.
"""
