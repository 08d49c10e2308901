"""The IAM failover suite: checks that exactly the authorized callers are admitted while IAM's dependencies fail."""
