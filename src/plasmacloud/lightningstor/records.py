"""LightningStor's keys and records in the store. The number in a prefix is the format version.

Per-object records are MessagePack arrays, to which fields may only be appended, with empty defaults. All others are
JSON.
"""

import time
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import Final, TypeVar

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import KeyValue
from plasmacloud.common.s3_protocol import access_keys
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.accounts import S3Account
from plasmacloud.lightningstor.errors import S3Error

CLUSTER: Final = store_keys.S3_STATE
"""The prefix of the cluster state, which is small and has no secrets: servers and consoles mirror it."""
DISKS: Final = store_keys.OBJECT_DISKS
SERVERS: Final = store_keys.LIVE_OBJECTS
EPOCH: Final = CLUSTER + "epoch"
HEALING: Final = CLUSTER + "healing"
HEAL_WANTED: Final = CLUSTER + "heal-wanted"
SCRUB_WANTED: Final = CLUSTER + "scrub-wanted"
CATALOG: Final = store_keys.OBJECT_CATALOG
REBUILD: Final = store_keys.OBJECT_REBUILD
ORPHANS_ACCEPTED: Final = CLUSTER + "orphans-accepted"
REPLICATION: Final = CLUSTER + "replication"
STORE: Final = access_keys.STORE_LINK

PREFIX: Final = store_keys.OBJECT_METADATA.encode()
"""The prefix of all other records. It is far from `CLUSTER`, so that no control plane watch spans it."""
ELECTION: Final = PREFIX.decode() + "leader"
INSTALLATION: Final = PREFIX + b"installation"
ACCESS_KEYS: Final = access_keys.ACCESS_KEYS
BUCKETS: Final = store_keys.BUCKETS.encode()
BLOBS: Final = PREFIX + b"b/"
MANIFESTS: Final = PREFIX + b"m/"
PARTS: Final = PREFIX + b"p/"
TRASH: Final = PREFIX + b"trash/"
MISSED: Final = PREFIX + b"missed/"
"""The blobs that were deleted from each disk while it was offline."""
UPLOADS: Final = PREFIX + b"u/"
USAGE: Final = PREFIX + b"usage/"
MARKS: Final = PREFIX + b"marks/"
DELETIONS: Final = PREFIX + b"deletions/"
WEBHOOKS: Final = PREFIX + b"webhooks/"
EVENTS: Final = PREFIX + b"events/"
OPERATOR: Final = "(operator)"
"""The server name under which settings are changed."""
NULL: Final = "null"
"""The ID of a version that was written without versioning."""
STORAGE_CLASS: Final = "x-amz-storage-class"
"""The entry of `Version.headers` that names a storage class other than STANDARD."""

T = TypeVar("T")

pack: Final = msgspec.msgpack.Encoder().encode


def now_ms() -> int:
    """Return the wall-clock time in milliseconds, as used for S3's dates."""
    return time.time_ns() // 1_000_000


def head_key(bucket: str, key: str = "") -> bytes:
    """Return the store key of an object's newest `Version`. Every change to any of its versions writes this key."""
    return PREFIX + f"o/{bucket}/{key}".encode()


def older_key(bucket: str, key: str = "", place: str | None = None) -> bytes:
    """Return the store key of a noncurrent version. These keys sort from newest to oldest."""
    return PREFIX + (f"v/{bucket}/{key}" + ("" if place is None else f"\0{place}")).encode()


def upload_key(bucket: str, key: str = "", upload_id: str | None = None) -> bytes:
    """Return the store key of an `Upload`."""
    return PREFIX + (f"u/{bucket}/{key}" + ("" if upload_id is None else f"\0{upload_id}")).encode()


def part_key(upload_id: str, number: int | None = None) -> bytes:
    """Return the store key of a `Part` of an incomplete upload."""
    return PARTS + (f"{upload_id}/" + ("" if number is None else f"{number:05d}")).encode()


def usage_key(bucket: str, server: str = "") -> bytes:
    """Return the store key of one server's contribution to a bucket's usage."""
    return PREFIX + f"usage/{bucket}/{server}".encode()


def outbox_key(bucket: str, key: str = "") -> bytes:
    """Return the store key that exists while an object's replica at the remote site may be out of date."""
    return PREFIX + f"outbox/{bucket}/{key}".encode()


def refusal_key(bucket: str, key: str = "") -> bytes:
    """Return the store key of the reason why an object is not replicated."""
    return PREFIX + f"refused/{bucket}/{key}".encode()


def progress_key(bucket: str) -> bytes:
    """Return the store key of the leader's report on a bucket's replication."""
    return PREFIX + f"replication/{bucket}".encode()


def transfer_key(bucket: str, key: str = "") -> bytes:
    """Return the store key of an object's unfinished upload to the replication destination."""
    return PREFIX + f"transfers/{bucket}/{key}".encode()


def early_deletion_key(bucket: str) -> bytes:
    return receipt_key(bucket) + b"/early"


def receipt_key(bucket: str) -> bytes:
    """Return the store key of the last report from the site that replicates to a bucket."""
    return PREFIX + f"received/{bucket}".encode()


def fencing_key(bucket: str, source: str = "") -> bytes:
    """Return the store key of the token with which a source may replicate to a bucket; see `sites.fencing`."""
    return PREFIX + f"fencing/{bucket}/{source}".encode()


Grants = tuple[tuple[str, str], ...]
"""An ACL as pairs of grantee and permission. An empty one is private."""


class Installation(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that all servers share. They authenticate each other with ``secret``."""

    id: str
    secret: str
    copies: int

    def __repr__(self) -> str:
        return f"Installation({self.id})"


class Hold(StrEnum):
    """Why writes are suspended."""

    NONE = ""
    LOST = "lost"
    BEHIND = "behind"
    REBUILD = "rebuild"


HOLDS: Final = {
    Hold.LOST: "the metadata store has lost LightningStor's records, but the disks are untouched; "
    "start all S3 servers and run `plasma s3 rebuild`",
    Hold.BEHIND: "the metadata store is older than the disks, so objects are read-only and may be outdated; "
    "run `plasma s3 rebuild`",
    Hold.REBUILD: "objects are read-only until `plasma s3 rebuild` has finished",
}


class CatalogState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the catalog on the disks. Every commit depends on this record being unchanged.

    ``enabled`` has been true since ``since_ms``; it is false only for the data of release 0.2.0.
    ``base`` is added to revisions to form stamps and version IDs. ``trusted`` is the revision at
    which the hold began.
    """

    enabled: bool = False
    since_ms: int = 0
    base: int = 0
    hold: Hold = Hold.NONE
    trusted: int = 0
    redacted: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The revisions at which a backup removed credentials from a record. The original store used them for others."""


class Rebuild(msgspec.Struct, kw_only=True):
    """A request to rebuild the metadata, and its progress. ``changed`` counts records, and ``aborted`` uploads."""

    id: str
    force: bool = False
    finished: bool = False
    problem: str = ""
    buckets: int = 0
    versions: int = 0
    changed: int = 0
    skipped: int = 0
    aborted: int = 0
    after_0_3: bool = False  # see `old_key_scopes`


class StoreLink(msgspec.Struct, frozen=True, kw_only=True):
    """The main store's link to a separate metadata store, with the health that a server last found there."""

    endpoints: list[str]
    safe: bool = False
    serving: bool = False
    sentence: str = "The servers have not yet reported on their metadata store"
    after_0_3: bool = False  # see `old_key_scopes`


class Webhook(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver of bucket notifications. ``token`` is sent as a bearer token, and ``authority`` is a PEM CA.

    The buckets of ``projects`` may notify it. ``*`` is every project, as for all webhooks of releases up to 0.7.0.
    """

    name: str
    url: str
    token: str = ""
    authority: str = ""
    projects: tuple[str, ...] = ("*",)

    def serves(self, project: str) -> bool:
        return "*" in self.projects or project in self.projects

    def __repr__(self) -> str:
        return f"Webhook({self.name})"


class BlobEpoch(msgspec.Struct, frozen=True):
    """The current blob epoch.

    Blobs of this epoch and the previous one can be committed; older pieces without a record are orphans.
    """

    number: int
    since_ms: int


class ObjectDisk(msgspec.Struct, frozen=True, kw_only=True):
    """A registered disk. A ``leaving`` disk gets no new data, and is unregistered once it is drained."""

    id: str
    server: str
    path: str
    size_bytes: int
    leaving: bool = False
    zone: str = ""


class ObjectServer(msgspec.Struct, frozen=True, kw_only=True):
    """A live server's record, attached to a lease.

    ``free_bytes`` covers its working disks; 0 means full. ``scrubbed`` is the revision of the last scrub request that
    all of them have completed.
    ``shortage`` says why it refuses new objects. ``key_ids`` identifies its encryption keys.
    """

    name: str
    url: str
    peer: str
    free_bytes: dict[str, int]
    scrubbed: int = 0
    hour: int = 0
    shortage: str = ""
    key_ids: tuple[str, ...] = ()


class HealTally(msgspec.Struct, kw_only=True):
    """The statistics of one healing pass, which began at the store's ``revision``.

    ``widest`` is the most machines that one stripe needs. ``lost`` holds the first 100 unreadable blobs. ``cataloged``
    says that the disks have a complete catalog, and ``missing`` counts its entries that the store lacks. The other
    numbers count stripes.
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
    orphans: int = 0
    cataloged: bool | None = None
    missing: int = 0
    exposed: dict[str, int] | None = None  # by zone: the stripes that are unreadable without it; None before 0.4.0
    master_keys: dict[str, int] = {}  # by key ID: the number of versions that need the key


class Healing(msgspec.Struct, frozen=True, kw_only=True):
    """The healing pass in progress, and the last completed one."""

    copies: int = 3
    running: HealTally | None = None
    last: HealTally | None = None


class RemoteBucket(msgspec.Struct, frozen=True):
    """A bucket's replication target. ``seeded`` means that the existing objects have been put into the outbox.

    ``restored`` means that the bucket's objects come from a backup, so the target may have the only newer ones.
    Only the previous release reads ``guarded``. Without it, that release would neither refill nor check the target.
    """

    account: S3Account
    bucket: str
    prefix: str
    deletes: bool
    seeded: bool = False
    guarded: bool = True
    restored: bool = False

    @property
    def address(self) -> tuple[str, str, str]:
        return self.account.endpoint, self.bucket, self.prefix


class SiteRole(StrEnum):
    """A bucket's role between two sites; see `sites.roles`."""

    PRIMARY = "primary"
    STANDBY = "standby"
    PROMOTED = "promoted"
    RETURNING = "returning"
    FOLLOWING = "following"
    DRAINING = "draining"
    DRAINED = "drained"


class Site(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bucket's role, and the IDs of the ``promotions`` that it knows of, with the latest at the end.

    A bucket gets a new ``id`` whenever it returns, and ``successor`` is the ID of the bucket that it handed over to.
    ``attempt`` changes with each step of a failback, so that concurrent commands notice each other.
    """

    role: SiteRole = SiteRole.PRIMARY
    id: str = ""
    promotions: tuple[str, ...] = ()
    promoted_ms: int = 0
    successor: str = ""
    attempt: str = ""

    @property
    def promotion(self) -> str:
        return self.promotions[-1] if self.promotions else ""

    @property
    def is_writable(self) -> bool:
        """Whether clients may change objects."""
        return self.role in (SiteRole.PRIMARY, SiteRole.PROMOTED)


class Bucket(msgspec.Struct, frozen=True, kw_only=True):
    """A bucket. ``settings`` holds its configuration documents by subresource; a quota of 0 is no limit."""

    name: str
    owner: str
    created_ms: int
    project: str = "default"
    versioning: str = ""
    settings: dict[str, str] = {}
    quota_bytes: int = 0
    remote: RemoteBucket | None = None
    quota_objects: int = 0
    grants: Grants = ()
    site: Site = Site()


class BucketUsage(msgspec.Struct, frozen=True, array_like=True):
    """A bucket's size, version count and metadata bytes.

    The random ``commit`` tells a server whether its transaction was executed.
    """

    size: int = 0
    versions: int = 0
    commit: bytes = b""
    metadata: int = 0


def total_usage(usages: Iterable[BucketUsage]) -> BucketUsage:
    size = versions = metadata = 0
    for each in usages:
        size, versions, metadata = size + each.size, versions + each.versions, metadata + each.metadata
    return BucketUsage(size, versions, b"", metadata)


class Blob(msgspec.Struct, frozen=True, array_like=True):
    """The data of one upload request.

    ``id`` is twelve bytes from `blob_ids` and four of epoch. ``coded`` means 4+2 erasure coding instead of copies.
    ``size`` is the stored size, which includes the ``tag_bytes`` of authenticated encryption. ``original_id`` is set
    in restored ciphertext, whose nonces come from the ID that it had when it was encrypted.
    """

    id: bytes
    size: int
    coded: bool
    tag_bytes: int = 0
    original_id: bytes = b""

    @property
    def encrypted_as(self) -> bytes:
        return self.original_id or self.id

    @property
    def plain_size(self) -> int:
        """The size that clients see and that quotas count."""
        return self.size - self.tag_bytes


class Part(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One part of a multipart upload. A manifest is a list of parts without the last two fields."""

    number: int
    blob: Blob
    checksum: str = ""
    etag: str = ""
    modified_ms: int = 0


class ListedVersion(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The leading fields of a `Version`, which are all that an object listing needs."""

    size: int = 0
    etag: str = ""
    modified_ms: int = 0


class VersionSummary(ListedVersion, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The fields that a version listing needs. ``place`` orders a key's versions: newer ones sort first."""

    place: str = ""
    null: bool = False
    marker: bool = False

    @property
    def id(self) -> str:
        """The S3 version ID."""
        return NULL if self.null else self.place


class Version(VersionSummary, frozen=True, array_like=True, omit_defaults=True):
    """One object version. Its data is ``blob``, or the parts in the manifest of ``upload_id``.

    In the head, ``null_place`` locates the null version among the noncurrent ones. ``replaced_ms`` is when a version
    became noncurrent. ``sealed_key`` is the wrapped data key of an encrypted version; see `encryption`.
    ``shared`` means that other versions of the same key may have the same data.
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
    sealed_key: bytes = b""
    grants: Grants = ()
    shared: bool = False

    def has_data_of(self, other: "Version | None") -> bool:
        return other is not None and (self.blob, self.upload_id) == (other.blob, other.upload_id)

    @property
    def storage_class(self) -> str:
        return self.headers.get(STORAGE_CLASS, "STANDARD")


class Upload(msgspec.Struct, frozen=True, array_like=True):
    """An incomplete multipart upload.

    ``draft`` is its future version; ``checksum_type`` is COMPOSITE or FULL_OBJECT.
    """

    draft: Version
    initiator: str
    checksum_type: str


class Trash(msgspec.Struct, frozen=True, array_like=True):
    """Blobs and manifests that are no longer referenced. The store key starts with the deletion time."""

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
decode_roster: Final = msgspec.json.Decoder(list[ObjectDisk]).decode
_decode_listed: Final = msgspec.msgpack.Decoder(list[ListedVersion]).decode


def decode_for_change(stored: bytes, kind: type[T]) -> T:
    """Decode a per-object record that will be stored again or replaced. Raises `S3Error`."""
    record = msgspec.msgpack.decode(stored, type=kind)
    check_understood(stored, record)
    return record


def check_understood(stored: bytes, decoded: object) -> None:
    """Raise `S3Error` if a record uses a field that a later release has appended, which may describe the data."""
    if (known := pack(decoded)) != stored and _has_more(msgspec.msgpack.decode(stored), msgspec.msgpack.decode(known)):
        raise S3Error(
            "ServiceUnavailable", "a newer release has written this object; this server is too old to change it"
        )


def _has_more(stored: object, known: object) -> bool:
    if not (isinstance(stored, list) and isinstance(known, list)):
        return False
    return any(stored[len(known) :]) or any(map(_has_more, stored, known))


def decode_state(record: KeyValue | None) -> CatalogState:
    return CatalogState() if record is None else msgspec.json.decode(record.value, type=CatalogState)


def decode_listed(records: Sequence[bytes]) -> list[ListedVersion]:
    """Decode many records in one call, by prefixing them with a MessagePack array header."""
    return _decode_listed(b"".join([b"\xdd", len(records).to_bytes(4), *records]))
