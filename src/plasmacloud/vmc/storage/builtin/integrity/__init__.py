"""Checksums of data at rest, and the repair of damaged chunks from other copies. All I/O here blocks.

A reflink reads no data. A reflinked snapshot gets a copy of the volume's checksums, about 600 MB per TiB, and is
verified when it is used. The source of a reflinked clone is verified only if it holds at most 4 GiB, so that large
clones stay fast.

A replica stays in sync during a read repair.
The primary hands over only if the rewrite does not help, if an in-sync secondary cannot be
asked, or if the read takes so long that the replica counts as hung. A secondary that fails a *write* to part of a bad
block is dropped and resynced.

A truncated snapshot or image is fetched again as a whole.

A volume's checksum counts only while the change log shows that its chunk has not been written since:

- A write: Those of its chunks are invalid until they are computed again.
- A crash or a power cut: Those of each recently written region of 64 MiB are computed again.
- A failed sync or a lost change log: All are discarded.
- Another program changes a closed file, and with it the modification time: All are discarded, and the change counts as
  intended.

These are the known limits:

- A guest's reads are not verified, so it can read silently damaged data until the next scrub or backup of that chunk. A
  pool on Btrfs or ZFS turns such damage into read errors, which are repaired at once.
- A checksum does not reveal damage that is older than itself, such as damage in the rest of a chunk that the guest then
  partly overwrites. A scrub still sees that the copies differ: it repairs the chunk if there are three, and reports it
  if there are two. A resync that covers such a chunk takes the primary's copy.
- If a primary crashes and returns as the primary, its recently written regions have no valid checksums. Damage there
  that no scrub had found looks like an interrupted write. It reaches the secondaries if the guest reads it before the
  resync does, or if rule 3 of `verdict` does not apply. That is so after a power cut of all servers, when the primary
  returns over five seconds before a secondary, and when both servers of a disk with two replicas restart.
- A new replica computes its own checksums. If it was copied from unrepairable data, the report of that damage ends with
  the old replica.
"""
