"""The network protocols: gRPC over HTTP/2, its JSON gateway, and the transport between cluster members."""
