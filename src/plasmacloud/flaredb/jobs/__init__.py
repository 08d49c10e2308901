"""Background jobs. They run on the current leader and are idempotent, so a successor may repeat any step."""
