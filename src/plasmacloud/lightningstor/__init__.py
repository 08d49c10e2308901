"""LightningStor: an object store with the API of S3.

``api`` speaks S3. ``metadata`` keeps buckets and versions in the store. ``data`` keeps the bytes, which never change,
on the disks of the machines. Bytes are durable before metadata names them, and go only when it never can again.
"""
