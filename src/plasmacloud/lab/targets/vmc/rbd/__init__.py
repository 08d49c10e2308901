"""The scenarios in which the reference VM has its disks in a Ceph cluster."""
