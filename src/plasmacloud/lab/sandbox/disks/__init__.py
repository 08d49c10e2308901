"""Disk faults: a power cut drops unsynced writes, syncs are slow or fail, or the disk is full.

No privileges are needed, and no program has to be prepared. Linux lets a supervisor see and answer the system calls of
another process (seccomp_unotify(2)): `launch` starts a node under such a filter, and `supervisor` answers. For power
cuts, the supervisor keeps an `undo_log` of each file. A disk that can be full is a small file system in memory, in a
mount namespace of the node's own: `small_disk`.
"""
