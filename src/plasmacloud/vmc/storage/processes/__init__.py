"""Worker processes, each of which serves some of a storage server's disks.

A worker owns whole disks: their files, write locks, connections and mirrors. The main process keeps the lease, watches
the store, chooses every step and writes every record. Four rules keep this as safe as a single process:

1. A step or a record that was chosen from a worker's report takes effect only if the worker confirms that report. In
   particular, no fence is published while a worker is silent. The one exception is giving up the local replica, which
   another server could enforce at any time.
2. A disk is loaded again only after the kernel has reported the end of all threads of its previous worker. No timeout
   takes the place of that, because a silent worker may still complete a write.
3. Such a disk is loaded from its files alone, so the end of a worker is to its disks what a crash of the server is.
4. Workers die with the main process, and hold the lock of the pool's directory until they have ended.
"""
