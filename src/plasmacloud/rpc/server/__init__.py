"""The gRPC server, which also answers plain HTTP on the same port."""
