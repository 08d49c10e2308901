"""The cluster that `plasma up` runs on one machine."""
