"""Building blocks for HTTP APIs and their clients: authentication, problem documents and serving."""
