"""A minimal HTTP/1.1 server for the gateway (RFC 9112). A general one would dominate the cost of small requests."""
