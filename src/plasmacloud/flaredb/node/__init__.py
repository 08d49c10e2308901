"""A FlareDB store process: disk and network I/O for its replicas, and routing of requests to any region."""
