"""The two ends of a disk's replication to a second site. `plasmacloud.vmc.sites` connects them."""
