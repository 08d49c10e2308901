"""The S3 protocol, for both sides: signatures, XML, and a client for any S3."""
