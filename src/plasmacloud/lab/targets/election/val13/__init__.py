"""VAL13, the leader election failover validation, exactly as specified (names, ports, timing and evidence)."""
