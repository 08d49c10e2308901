"""LightningStor: an S3-compatible object store.

``api`` implements S3. ``metadata`` keeps buckets and object versions in the store. ``data`` keeps the immutable object
data on the machines' disks. Data is durable before metadata refers to it, and is deleted only when metadata can never
refer to it again.
"""
