"""The documents that users give a bucket or a key: read, checked and applied. Pure; mistakes are `S3Error`."""
