"""The two ends of a disk's replication to a second site. `plasmacloud.vmc.sites` connects them.

A *round* holds the guest's writes between two points in time, and is sent in compressed *parts*.
"""
