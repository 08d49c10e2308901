"""Disk faults: a power cut drops unsynced writes, writes and syncs are slow, hang or fail, or the disk is full.

They need no privileges and no changes to the program under test. Linux lets a supervisor intercept the system calls of
another process (seccomp_unotify(2)): `launch` starts a node under such a filter, and `supervisor` answers the calls.
For power cuts, the supervisor keeps an `undo_log` of each file. To simulate a full disk, `small_disk` gives the node a
tmpfs in its own mount namespace.
"""
