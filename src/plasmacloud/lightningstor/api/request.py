"""An S3 request with the state that its handler needs."""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from plasmacloud.base.tasks import in_background
from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.documents import DECLARATION, Xml, document
from plasmacloud.common.s3_protocol.signing import Signer, split_query
from plasmacloud.identity.verifier import Verifier
from plasmacloud.lightningstor.api.proxies import RemoteClient, TrustedProxies
from plasmacloud.lightningstor.api.replicas import (
    admit_replica,
    changes_replica,
    check_source_has_left,
    check_writable,
    replicated_write,
)
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.errors import S3Error, no_such_bucket
from plasmacloud.lightningstor.http.exchange import Exchange, Response
from plasmacloud.lightningstor.http.request_batching import WriteBatcher
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.events import Origin, emit
from plasmacloud.lightningstor.metadata.object_change import HeadState, ModRevisions, ObjectChange
from plasmacloud.lightningstor.metadata.quotas import Quotas
from plasmacloud.lightningstor.records import Bucket, Version
from plasmacloud.lightningstor.rules import notifications
from plasmacloud.lightningstor.sessions import Session
from plasmacloud.lightningstor.sites.precedence import ReplicatedWrite
from plasmacloud.lightningstor.sites.status import record_early_deletion

T = TypeVar("T")
_MOST_KEY_BYTES: Final = 1024
_HEARTBEAT_S: Final = 10.0
_VERSION_ID_WAIT_S: Final = 25.0
"""An early response cannot name the new version, so it waits until shortly before the Java SDK's timeout of 30 s."""
_RECENT_S: Final = 1.0
_ABANDONED_S: Final = 1.0
"""The grace period after a client's EOF: a half-closed client still awaits its response, and looks the same as one that
has gone.
"""


class S3Backend(NamedTuple):
    """The services that handlers use. ``root`` is the key from the environment; ``domains`` are for virtual hosts.

    ``secret`` is the installation's, and ``main`` is a client of the cluster's main store.
    """

    catalog: Catalog
    blobs: Blobs
    writers: WriteBatcher
    identities: Verifier
    root: AccessKey | None
    region: str
    domains: Sequence[str]
    peers: DiskPeers
    keys: Keyring
    proxies: TrustedProxies
    secret: bytes
    quotas: Quotas
    main: Client


class OptimisticAdmission(NamedTuple):
    """An optimistic admission, based on cached records and without reading the object's head.

    ``readmit`` admits the request again on a fresh read, which clears its presumption.
    """

    mod_revisions: ModRevisions
    readmit: Callable[["S3Request"], Awaitable[object]]


class S3Request:
    """One S3 request.

    ``headers`` has lower-case names. ``caller`` is None if anonymous. ``head`` is the newest version as of
    ``revision``, last modified at ``head_revision``. ``answer`` holds headers for every response. ``signed`` is the
    signer and seed signature for a chunked body. ``implied`` holds headers that policies see although they were not
    sent, because the body or the upload says the same.
    """

    def __init__(self, http: Exchange, backend: S3Backend, request_id: str) -> None:
        self.http, self.backend, self.id = http, backend, request_id
        self.catalog = backend.catalog
        self.answer = {"x-amz-request-id": request_id, "Server": "LightningStor"}
        self.query: dict[str, str] = {}
        self.headers = http.headers
        self.bucket_name = self.host_bucket = self.key = self.action = ""
        self.revision = self.head_revision = 0
        self.stored_head = b""
        self.caller: AccessKey | None = None
        self.session: Session | None = None
        self.by_root = False
        self.implied: dict[str, str] = {}
        self.found_bucket: Bucket | None = None
        self.head: Version | None = None
        self.signed: tuple[Signer, str] | None = None
        self.read_at_s: float | None = None
        self.presumption: OptimisticAdmission | None = None
        self.early_body: bytes | None = None
        if backend.domains:
            host = self.headers.get("host", "").partition(":")[0].lower()
            self.host_bucket = next(
                (host[: -len(each) - 1] for each in backend.domains if host.endswith(f".{each}")), ""
            )

    def read_target(self) -> None:
        """Parse the bucket, key and query from the request target."""
        path, _, query = self.http.target.partition("?")
        self.bucket_name, self.key = split_path(f"/{self.host_bucket}{path}" if self.host_bucket else path)
        if not query:
            return
        pairs = [(_text(name), _text(value)) for name, value in split_query(query)]
        self.query = dict(pairs)
        if len(self.query) < len(set(pairs)):  # their order is not signed
            raise S3Error("InvalidArgument", "a query parameter is given twice with different values")

    @property
    def bucket(self) -> Bucket:
        """The request's bucket. Raises `S3Error` if it does not exist."""
        if self.found_bucket is None:
            raise no_such_bucket(self.bucket_name)
        return self.found_bucket

    @property
    def recent_head(self) -> HeadState | None:
        """The object's head as admission read it, or None if that is too old to be worth trying."""
        if self.read_at_s is None or time.monotonic() - self.read_at_s > _RECENT_S:
            return None
        return HeadState(self.revision, self.head, self.head_revision, self.stored_head)

    @property
    def user(self) -> str:
        """The caller's user name, or "" if anonymous."""
        return "" if self.caller is None else self.caller.user

    @property
    def client(self) -> RemoteClient:
        """The client, which may be behind a trusted proxy. Raises `S3Error`."""
        return self.backend.proxies.client(self.http.stream.address, self.http.headers, secure=self.http.stream.secure)

    def notify(self, change: ObjectChange, event: str, version: Version) -> None:
        """Queue the bucket's notifications about a change that this request makes."""
        if notifications.SETTING in change.bucket.settings:
            emit(change, event, version, Origin(self.user, self.client.address, self.id, self.backend.region))

    def change(
        self, key: str, decide: Callable[[ObjectChange], Awaitable[T]], seen: HeadState | None = None
    ) -> Awaitable[T]:
        """Run `Catalog.change` unless the client has left, since a late commit could overwrite its newer writes."""

        async def as_replica(change: ObjectChange, write: ReplicatedWrite) -> T:
            await admit_replica(change, write)
            if write.early_ms and change.head is not None:
                await record_early_deletion(self.catalog.client, change.bucket.name, write.early_ms)
            return await decide(change)

        async def over_replica(change: ObjectChange) -> T:
            await check_source_has_left(self.catalog.client, change.bucket)
            return await decide(change)

        def unless_abandoned(change: ObjectChange) -> Awaitable[T]:
            if time.monotonic() - self.http.stream.ended_s > _ABANDONED_S:
                raise S3Error("RequestTimeout", "the client has closed its connection")
            change.restores = self.caller is not None and self.caller.for_backup
            if (write := replicated_write(self.headers)) is not None:
                return as_replica(change, write)
            check_writable(change)
            deletes = self.http.method == "DELETE" or "delete" in self.query  # That is how a backup is pruned.
            return over_replica(change) if changes_replica(change) and not deletes else decide(change)

        return self.catalog.change(self.bucket, key, unless_abandoned, seen)

    @contextlib.asynccontextmanager
    async def kept_alive(self, *, new_version: bool = False) -> AsyncIterator[None]:
        """Keep the client waiting during a long block as S3 does: with status 200, and the result or error later."""
        after_s = _VERSION_ID_WAIT_S if new_version and self.bucket.versioning == "Enabled" else _HEARTBEAT_S
        headers = self.answer | {"Content-Type": "application/xml"}
        async with in_background(self.http.send_heartbeats(headers, DECLARATION.encode(), after_s, _HEARTBEAT_S)):
            yield

    def reply(self, status: int = 200, headers: dict[str, str] | None = None, body: bytes = b"") -> Response:
        return Response(status, self.answer | (headers or {}), body)

    def xml(self, root: str, *content: Xml, status: int = 200, headers: dict[str, str] | None = None) -> Response:
        return self.reply(status, {"Content-Type": "application/xml", **(headers or {})}, document(root, *content))


def split_path(raw: str) -> tuple[str, str]:
    """Decode a path and split it into bucket and key."""
    if "%" in raw or not raw.isascii():
        raw = _text(unquote_to_bytes(raw.encode(errors="surrogateescape")))
    bucket, _, key = raw.removeprefix("/").partition("/")
    return bucket, check_key(key)


def check_key(key: str) -> str:
    """Check that a key has at most 1024 bytes and no NUL, and return it."""
    if len(key.encode()) > _MOST_KEY_BYTES:
        raise S3Error("KeyTooLongError", f"the key is longer than {_MOST_KEY_BYTES} bytes")
    if "\0" in key:
        raise S3Error("InvalidArgument", "a key must not contain NUL")
    return key


def _text(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the path and the query must be UTF-8") from None
