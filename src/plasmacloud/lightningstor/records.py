"""What LightningStor keeps in the store. The number in a prefix is that of the format.

What there is one of for each object is an array in MessagePack, and grows only at its end; the rest is JSON.
"""

import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.common.s3_protocol.accounts import S3Account

CLUSTER: Final = "/plasmacloud/s3/v1/"
"""Small and without secrets: servers and consoles have a copy."""
DISKS: Final = CLUSTER + "disks/"
SERVERS: Final = CLUSTER + "servers/"
EPOCH: Final = CLUSTER + "epoch"
HEALING: Final = CLUSTER + "healing"
HEAL_WANTED: Final = CLUSTER + "heal-wanted"
SCRUB_WANTED: Final = CLUSTER + "scrub-wanted"

PREFIX: Final = b"/lightningstor/v1/"
"""Far from `CLUSTER`, so that no watch of the control plane spans it."""
ELECTION: Final = PREFIX.decode() + "leader"
INSTALLATION: Final = PREFIX + b"installation"
ACCESS_KEYS: Final = PREFIX + b"keys/"
BUCKETS: Final = PREFIX + b"buckets/"
BLOBS: Final = PREFIX + b"b/"
MANIFESTS: Final = PREFIX + b"m/"
PARTS: Final = PREFIX + b"p/"
TRASH: Final = PREFIX + b"trash/"
NULL: Final = "null"
"""The ID of a version that was written without versioning."""

pack: Final = msgspec.msgpack.Encoder().encode


def now_ms() -> int:
    """By the wall clock, which S3's dates are."""
    return time.time_ns() // 1_000_000


def head_key(bucket: str, key: str = "") -> bytes:
    """Of the newest `Version`. Every change of any version of the object writes it."""
    return PREFIX + f"o/{bucket}/{key}".encode()


def older_key(bucket: str, key: str = "", place: str | None = None) -> bytes:
    """Of the other versions, which follow each other from new to old."""
    return PREFIX + (f"v/{bucket}/{key}" + ("" if place is None else f"\0{place}")).encode()


def upload_key(bucket: str, key: str = "", upload_id: str | None = None) -> bytes:
    """Of an `Upload`."""
    return PREFIX + (f"u/{bucket}/{key}" + ("" if upload_id is None else f"\0{upload_id}")).encode()


def part_key(upload_id: str, number: int | None = None) -> bytes:
    """Of a `Part` of an upload that is not complete."""
    return PARTS + (f"{upload_id}/" + ("" if number is None else f"{number:05d}")).encode()


def usage_key(bucket: str, server: str = "") -> bytes:
    """Of what one server has added to a bucket."""
    return PREFIX + f"usage/{bucket}/{server}".encode()


def outbox_key(bucket: str, key: str = "") -> bytes:
    """It is there while the other site may not have the object as it is."""
    return PREFIX + f"outbox/{bucket}/{key}".encode()


class Installation(msgspec.Struct, frozen=True, kw_only=True):
    """``secret``: by which servers know each other."""

    id: str
    secret: str
    copies: int

    def __repr__(self) -> str:
        return f"Installation({self.id})"


class BlobEpoch(msgspec.Struct, frozen=True):
    """Blobs of this epoch and of the one before can be committed; pieces of older ones without a record are garbage."""

    number: int
    since_ms: int


class ObjectDisk(msgspec.Struct, frozen=True, kw_only=True):
    """``leaving``: it gets nothing new, and is forgotten when others have all that it had."""

    id: str
    server: str
    path: str
    size_bytes: int
    leaving: bool = False


class ObjectServer(msgspec.Struct, frozen=True, kw_only=True):
    """On a lease. ``free_bytes``: of each disk that works; 0: it is full.

    ``scrubbed``: the revision of the last order to scrub that all of them have carried out. ``last_call``: the newest
    `DiskCall` that it knows; 0: those up to ``REBUILD``.
    """

    name: str
    url: str
    peer: str
    free_bytes: dict[str, int]
    scrubbed: int = 0
    hour: int = 0
    last_call: int = 0


class HealTally(msgspec.Struct, kw_only=True):
    """Of one pass over all blobs. ``revision``: of the store at its beginning.

    ``widest``: the most machines that one stripe needs. ``lost``: the first hundred blobs that cannot be read. The last
    four count stripes.
    """

    began_ms: int
    revision: int
    at_ms: int = 0
    done: float = 0.0
    copied_bytes: int = 0
    lost: set[bytes] = set()
    widest: int = 0
    stripes: int = 0
    degraded: int = 0
    unreadable: int = 0
    misplaced: int = 0


class Healing(msgspec.Struct, frozen=True, kw_only=True):
    """The pass under way, and the last one that came to its end."""

    copies: int = 3
    running: HealTally | None = None
    last: HealTally | None = None


class AccessKey(msgspec.Struct, frozen=True, kw_only=True):
    """``policies``: by name, in AWS's language. ``iam_since_s``: it is that user's of IAM who was made then, and has
    his roles."""

    id: str
    secret: str
    user: str
    policies: dict[str, str] = {}
    iam_since_s: float | None = None

    def __repr__(self) -> str:
        return f"AccessKey({self.id})"


class RemoteBucket(msgspec.Struct, frozen=True):
    """Where a bucket is replicated to. ``seeded``: what it had before is in the outbox, or has been."""

    account: S3Account
    bucket: str
    prefix: str
    deletes: bool
    seeded: bool = False


class Bucket(msgspec.Struct, frozen=True, kw_only=True):
    """``settings``: documents as they were put, by their subresource. ``quota_bytes`` 0: it has none."""

    name: str
    owner: str
    created_ms: int
    project: str = "default"
    versioning: str = ""
    settings: dict[str, str] = {}
    quota_bytes: int = 0
    remote: RemoteBucket | None = None


class BucketUsage(msgspec.Struct, frozen=True, array_like=True):
    """``commit``: random; tells its server whether a transaction was executed."""

    size: int = 0
    versions: int = 0
    commit: bytes = b""


class Blob(msgspec.Struct, frozen=True, array_like=True):
    """The body of one request. ``id``: twelve bytes of `blob_ids`, its epoch in four. ``coded``: 4+2, not copies."""

    id: bytes
    size: int
    coded: bool


class Part(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Of a multipart upload. A manifest is a list of them, without the last two fields."""

    number: int
    blob: Blob
    checksum: str = ""
    etag: str = ""
    modified_ms: int = 0


class ListedVersion(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """What a listing of objects reads."""

    size: int = 0
    etag: str = ""
    modified_ms: int = 0


class VersionSummary(ListedVersion, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """And one of versions. ``place``: among those of its key; the newer, the smaller."""

    place: str = ""
    null: bool = False
    marker: bool = False

    @property
    def id(self) -> str:
        """As clients know it."""
        return NULL if self.null else self.place


class Version(VersionSummary, frozen=True, array_like=True, omit_defaults=True):
    """Its bytes are ``blob``, or the parts in the manifest of ``upload_id``.

    ``null_place``: in the head, where the null version is among the older ones. ``replaced_ms``: of an older one.
    """

    blob: Blob | None = None
    headers: dict[str, str] = {}
    algorithm: str = ""
    checksum: str = ""
    upload_id: str = ""
    tags: dict[str, str] = {}
    null_place: str = ""
    replaced_ms: int = 0
    lock_mode: str = ""
    locked_until_ms: int = 0
    legal_hold: str = ""


class Upload(msgspec.Struct, frozen=True, array_like=True):
    """``draft``: the version that it will be, without bytes. ``checksum_type``: COMPOSITE or FULL_OBJECT."""

    draft: Version
    initiator: str
    checksum_type: str


class Trash(msgspec.Struct, frozen=True, array_like=True):
    """What nothing refers to any more. Its key begins with the time."""

    blobs: list[bytes]
    manifests: list[str]


decode_version: Final = msgspec.msgpack.Decoder(Version).decode
decode_summary: Final = msgspec.msgpack.Decoder(VersionSummary).decode
decode_upload: Final = msgspec.msgpack.Decoder(Upload).decode
decode_part: Final = msgspec.msgpack.Decoder(Part).decode
decode_manifest: Final = msgspec.msgpack.Decoder(list[Part]).decode
decode_usage: Final = msgspec.msgpack.Decoder(BucketUsage).decode
decode_blob: Final = msgspec.msgpack.Decoder(Blob).decode
decode_bucket: Final = msgspec.json.Decoder(Bucket).decode
decode_access_key: Final = msgspec.json.Decoder(AccessKey).decode
decode_epoch: Final = msgspec.json.Decoder(BlobEpoch).decode
_decode_listed: Final = msgspec.msgpack.Decoder(list[ListedVersion]).decode


def decode_listed(records: Sequence[bytes]) -> list[ListedVersion]:
    """In one call: behind the head of an array in MessagePack they are its elements."""
    return _decode_listed(b"".join([b"\xdd", len(records).to_bytes(4), *records]))
