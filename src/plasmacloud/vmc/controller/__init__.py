"""The elected controller, which decides where each VM runs: placement, failover, migration and drain."""
