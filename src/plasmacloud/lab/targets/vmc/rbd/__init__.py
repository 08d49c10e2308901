"""The scenarios in which the reference VM has its disks in a Ceph cluster.

These scenarios run the reference VM on an RBD pool, and only when they are named. They need Debian's `ceph-mon`,
`ceph-osd` and `qemu-block-extra`. A further machine runs one monitor and one OSD, with cephx and Ceph's default commit
interval. The OSD keeps its data in memory and never fails, so the scenarios test the fence and not Ceph's durability.
The lab reads the images with `rbd export-diff`, and applies the checks of the Linux guest except `resync`. For
`snapshot`, it reads each image's own RBD snapshot, because `rbd` cannot export the group snapshot that is taken with
it.

A migration may take 1 s longer than in the built-in pool, for one commit of the monitor. The canary `vm-rbd-unfenced`
clears Ceph's blocklist before the stale QEMU runs, and must fail the check `one-writer`.
"""
