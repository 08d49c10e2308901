"""The S3 API. `gateway` receives requests, and `routes` maps them to handlers."""
