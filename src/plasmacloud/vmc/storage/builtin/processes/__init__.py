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

A worker starts when it gets its first disk. Each new replica goes to the least loaded worker, and stays there until
the server restarts. All volumes of a VM are in one worker, so further workers help a server with several busy VMs, but
not a single VM. The resync rate, the scrub rate and the space reserve apply to the server as a whole.

None of these failures loses an acknowledged write or restarts a guest.

- A worker dies: It is replaced at once, but at most once a second. Its guests reconnect and repeat their unanswered
  requests, and its secondary replicas are resynced. A snapshot or backup that was reading one of its disks fails, and a
  scrub reports the disk as skipped.
- A worker does not respond for 5 s: It is killed and replaced. Time in which it waits for a processor or a drive does
  not count.
- A worker can be neither reached nor replaced for 10 s: Each of its primaries that has an in-sync secondary is handed
  over.
- A disk cannot be loaded when the server starts: The server registers once no further disk has loaded for 30 s, logs `a
  disk has not loaded`, and keeps trying. If that replica is a primary with an in-sync secondary, it is handed over.
- The main process dies: The kernel kills the workers. They hold the lock of the data directory, so no new server starts
  before they have ended.
- The template dies: The kernel kills the workers. The server exits as soon as it needs one, and `plasma server`
  restarts it.

The servers of one pool may have different numbers of workers, and the number may change at any restart.
"""
