"""`plasma site`: replication to a second cluster."""
