"""Small models of VM ownership and disk replication, which check that a disk never has two writers."""
