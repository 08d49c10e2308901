"""S3 protocol code shared by server and clients: signatures, XML, and a client for any S3 service."""
