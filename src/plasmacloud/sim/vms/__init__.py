"""Small models of VM ownership and disk replication, which check that a disk never has two writers.

No acknowledged write may be lost either, and the VM must run with all its replicas once the faults end. The tests
search all orders of up to two or three faults, and `walks` samples longer runs.
"""
