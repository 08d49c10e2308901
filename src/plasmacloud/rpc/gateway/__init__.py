"""The gateway that serves gRPC methods as JSON over HTTP."""
