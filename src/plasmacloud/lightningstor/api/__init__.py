"""The API of S3. `gateway` takes a request, `routes` says who answers it."""
