"""The stored access keys. LightningStor issues them, and the EC2 API accepts those of IAM users too."""

from typing import Final

import msgspec

from plasmacloud.base import store_keys

SERVICES: Final = ("s3", "ec2")
ACCESS_KEYS: Final = store_keys.OBJECT_METADATA.encode() + b"keys/"
"""The prefix of the keys' records, in the store that holds LightningStor's metadata."""
STORE_LINK: Final = store_keys.S3_STATE + "store"
"""The main store has this record, with a list of ``endpoints``, if the metadata is in a separate store."""


class AccessKey(msgspec.Struct, frozen=True, kw_only=True):
    """An access key with its S3 ``policies`` by name.

    If ``iam_since_s`` is set, the key belongs to the IAM user created at that time, and has that user's roles.
    ``for_backup`` marks the leased key of a running backup or restore, to which no policy or quota applies.
    ``services`` names the APIs that accept it. A key that names none is valid for S3 only.
    """

    id: str
    secret: str
    user: str
    for_backup: bool = False
    policies: dict[str, str] = {}
    iam_since_s: float | None = None
    services: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"AccessKey({self.id})"
