"""HTTP/1.1 for the gateway (RFC 9112). A general server costs a small request more than S3 does."""
