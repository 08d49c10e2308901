"""Many Raft groups in one process, with one log and one message to each peer. Pure: the simulator runs it, too."""
