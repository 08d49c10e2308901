"""Faults: each applies one failure to a cluster and records proof that it took effect.

Network faults. Each node has its own network namespace. The lab can always reach every node, so a partitioned leader
keeps receiving writes. A partition lasts four election timeouts and at least 2 s. Counts of blocked, carried and lost
frames prove that a fault took effect. Where the kernel allows no namespaces and loopback proxies connect the nodes,
packet loss is simulated as a 200 ms delay.

Disk faults. A supervisor process intercepts `fsync` and `fdatasync`. It delays them, or reads the file before and after
to learn which sectors were never synced. `torn-write` and `fsync-error` end with a power cut. `torn-write` then drops
half of the unsynced sectors, and `fsync-error` drops everything that the failed sync covered, except pages that were
written again. The lab recognizes a page that was rewritten with identical bytes only for 16 MiB of a file, and never on
tmpfs, so keep the lab's data on a disk. Writes to files opened with `O_SYNC` are not delayed, failed or torn.
`disk-full` puts each node's data on a small in-memory file system. A disk fault is proven by the supervisor's record,
or by a test write of one page that the full disk rejected.

Clock and resource faults. On x86-64 only, the lab shifts a process's wall clock by replacing its time functions;
monotonic clocks are unaffected. CPU starvation is SIGSTOP for 180 ms of every 200 ms. Memory pressure sets
`RLIMIT_DATA` to the node's current usage.
"""
