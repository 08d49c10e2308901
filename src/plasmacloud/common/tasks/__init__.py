"""The task history: who started each long operation, on which object, with what result and log."""
