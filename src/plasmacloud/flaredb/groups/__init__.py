"""Multi-Raft: many Raft groups in one process, sharing one write-ahead log and one message batch per peer.

This package does no I/O, so the simulator can run it too.
"""
