"""Several drives in one storage server.

A volume on a further drive is a symbolic link at its usual path in the data directory. The disk's metadata stays beside
the link. Replication, fencing and histories therefore see one replica with all its volumes, and to them a drive that is
not mounted is a missing file.
"""
