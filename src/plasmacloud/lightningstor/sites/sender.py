"""Sends the current state of one key to the destination."""

import functools
import hashlib
import time
from collections.abc import AsyncIterator
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from plasmacloud.common.s3_protocol.client import S3Failed
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.encryption import BY_CUSTOMER, Keyring, read_data
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.manifests import Manifest
from plasmacloud.lightningstor.records import RemoteBucket, SiteRole, Version, now_ms
from plasmacloud.lightningstor.sites import precedence
from plasmacloud.lightningstor.sites.destination import DENIED, Destination, RemoteObject
from plasmacloud.lightningstor.sites.outbox import CONFLICT, CUSTOMER_KEY, Cause, Pending
from plasmacloud.lightningstor.sites.precedence import NEWER, ReplicatedWrite, is_outdated, mark_of
from plasmacloud.lightningstor.sites.roles import Mode, PeerState
from plasmacloud.lightningstor.sites.uploader import Outgoing, Uploader
from plasmacloud.rpc.bulk import Bytes

_AMAZON_METADATA_BYTES: Final = 2048
_MOST_KEY_BYTES: Final = 1024
_NO_TAGS: Final = "TagsNotSupported"
_UNSUPPORTED: Final = (
    "400",
    "501",
    "NotImplemented",
    "InvalidRequest",
    "InvalidArgument",
    "InvalidPart",
    "MalformedXML",
)


class Withheld(NamedTuple):
    """A deliberate decision not to replicate a change. It is reported under ``key``."""

    key: str
    code: str
    message: str


class Route(NamedTuple):
    """How a bucket with the ID ``source`` may send now. ``peer`` is None if the destination has no roles."""

    remote: RemoteBucket
    source: str
    mode: Mode
    peer: PeerState | None
    token: str = ""
    deletions_wait: bool = False
    is_early: bool = False

    @property
    def deletes(self) -> bool:
        """Whether deletions are sent. Only an ordinary bucket can be a backup, which keeps deleted objects."""
        return self.remote.deletes or (self.peer is not None and self.peer.site.role is not SiteRole.PRIMARY)


class ObjectSender:
    """Sends objects to one destination. Raises `PlasmaError` for a failure that is worth retrying."""

    def __init__(
        self, catalog: Catalog, blobs: Blobs, keys: Keyring, destination: Destination, uploader: Uploader
    ) -> None:
        self._catalog, self._blobs, self._keys, self.destination = catalog, blobs, keys, destination
        self.uploader = uploader
        self._unsupported: set[str] = set()  # checksum algorithms that the destination has refused

    async def send(self, route: Route, key: str, head: Version | None, pending: Pending) -> Withheld | None:
        """Make the replica equal to ``head``, or return the reason not to."""
        version = head or Version(marker=True)
        if version.marker and not sends_deletion(route, head, pending):
            return None
        if version.sealed_key.startswith(BY_CUSTOMER):
            return Withheld(key, CUSTOMER_KEY, "only the client has the encryption key (SSE-C)")
        mark, is_backfill = mark_of(version)._replace(source=route.source), pending.cause is not Cause.CHANGE
        # A change of a restored object was made without knowing the destination's version, so it must lose a conflict.
        changed_ms = 0 if route.remote.restored else pending.changed_ms or now_ms()
        write = ReplicatedWrite(
            route.mode,
            "" if route.peer is None else route.peer.site.promotion,
            mark,
            mark.written_ms if is_backfill else changed_ms,
            backfill=is_backfill,
            overwrite=pending.cause is Cause.OVERWRITE,
            token=route.token,
            deletions_wait=route.deletions_wait,
            early_ms=now_ms() if route.is_early else 0,
        )
        try:
            if await self._is_needed(route, key, version, write, pending):
                return await self._write(route, key, version, write, same_data=pending.same_data)
        except S3Failed as error:
            if error.code != NEWER:
                raise
            return await self._resolve_conflict(route, key, version, write)
        return None

    async def _is_needed(
        self, route: Route, key: str, version: Version, write: ReplicatedWrite, pending: Pending
    ) -> bool:
        """Look at the replica first, unless this is an ordinary change and the destination checks it itself."""
        checks_here = route.peer is None and bool(pending.changed_ms)
        if write.overwrite or not (write.backfill or checks_here):
            return True
        try:
            if (replica := await self.destination.head(key)) is None:
                return not version.marker
            is_newer = route.peer is None and is_outdated(write, replica.mark)
            if (write.backfill or is_newer) and await self._is_equal(key, replica, version):
                return False
        except S3Failed as error:
            if error.code not in (*DENIED, "400"):  # The key may only write, or the replica uses SSE-C.
                raise
            is_newer = False
        if is_newer or (pending.cause is Cause.RESTORE and route.mode is not Mode.FAILBACK):
            raise S3Failed("the replica may be newer", NEWER)
        return True

    async def _is_equal(self, key: str, replica: RemoteObject, version: Version) -> bool:
        if version.marker or replica.size != version.size:
            return False
        if not await self.destination.has_metadata_of(key, replica, version):
            return False
        return replica.has_content_of(version) or (not replica.mark.source and await self._has_same_bytes(key, version))

    async def _has_same_bytes(self, key: str, version: Version) -> bool:
        """Read both objects. Replicas from earlier releases and other tools do not record the original ETag."""
        local, remote = hashlib.sha256(), hashlib.sha256()
        async for piece in self._read(version, await self._catalog.manifest_of(version), 0, version.size):
            local.update(piece)
        async with self.destination.s3.open("GET", self.destination.path(key)) as response:
            async for chunk in response.content.iter_any():
                remote.update(chunk)
        return local.digest() == remote.digest()

    async def _resolve_conflict(
        self, route: Route, key: str, version: Version, write: ReplicatedWrite
    ) -> Withheld | None:
        """Keep the destination's object. A write that a failback would then replace is saved under another key."""
        if route.mode is Mode.FAILBACK:
            return Withheld(key, NEWER, "the destination has the only copy of an SSE-C object with this key")
        if route.mode is Mode.FORWARD:
            return Withheld(key, NEWER, "the destination's object may be newer or its only copy, and was kept")
        if write.backfill or version.marker:
            return None
        copy_key = conflict_key(key, version)
        try:
            await self._write(route, copy_key, version, write)
        except S3Failed as error:
            if error.code != NEWER:  # An earlier attempt saved the copy, and a client has already dealt with it.
                raise
        return Withheld(copy_key, CONFLICT, "both sites changed the object; this key holds the version that lost")

    async def _write(
        self, route: Route, key: str, version: Version, write: ReplicatedWrite, *, same_data: bool = False
    ) -> Withheld | None:
        origin = {precedence.REQUEST_HEADER: msgspec.json.encode(write).decode()}
        if version.marker:
            await self.destination.s3.ask("DELETE", self.destination.path(key), b"", origin)
            return None
        # Without a content type, the HTTP client would add one that differs from the default of S3.
        headers = {"content-type": "binary/octet-stream"} | precedence.portable_headers(version)
        if route.peer is None:
            marked = headers | {precedence.FOREIGN_MARK: str(write.mark)}
            if sum(len(f"{name}{value}".encode()) for name, value in marked.items()) <= _AMAZON_METADATA_BYTES:
                headers = marked
        if version.tags:
            headers["x-amz-tagging"] = urlencode(version.tags, quote_via=quote)
        if version.sealed_key:
            headers["x-amz-server-side-encryption"] = "AES256"
        try:
            if same_data and await self.destination.update_metadata(key, version, headers, origin):
                return None
        except S3Failed as error:
            if error.code not in (*DENIED, *_UNSUPPORTED):
                raise
        manifest = await self._catalog.manifest_of(version)
        read = functools.partial(self._read, version, manifest)
        try:
            await self._upload(route, Outgoing(key, version, manifest, read, headers, origin))
        except S3Failed as error:
            if route.peer is not None or not version.tags or error.code not in _UNSUPPORTED:
                raise
            del headers["x-amz-tagging"]  # Cloudflare R2 and Backblaze B2 have no tags.
            await self._upload(route, Outgoing(key, version, manifest, read, headers, origin))
            return Withheld(key, _NO_TAGS, "the object was replicated without its tags, which the destination refuses")
        return None

    async def _upload(self, route: Route, item: Outgoing) -> None:
        """Upload an object with its checksum, or without it to another S3 service that refuses the algorithm."""
        if (algorithm := item.version.algorithm) not in self._unsupported:
            try:
                await self.uploader.upload(item)
                return
            except S3Failed as error:
                if route.peer is not None or not algorithm or error.code not in _UNSUPPORTED:
                    raise
        await self.uploader.upload(item._replace(version=replace(item.version, algorithm="", checksum="")))
        self._unsupported.add(algorithm)

    def _read(self, version: Version, manifest: Manifest, start: int, end: int) -> AsyncIterator[Bytes]:
        data_key = version.sealed_key and self._keys.unseal(version.sealed_key)
        return read_data(self._blobs, *manifest.locate(start, end), data_key)


def conflict_key(key: str, version: Version) -> str:
    """Return the key for a version that lost a conflict. It keeps the prefix, on which policies usually depend."""
    digest = hashlib.sha256(f"{key}\0{version.etag}".encode()).hexdigest()[:8]
    suffix = time.strftime(f".conflict-%Y%m%dT%H%M%SZ-{digest}", time.gmtime(version.modified_ms // 1000))
    return key.encode()[: _MOST_KEY_BYTES - len(suffix)].decode(errors="ignore") + suffix


def sends_deletion(route: Route, head: Version | None, pending: Pending) -> bool:
    """Return whether a key's replica is to be deleted. The mere absence of an object never deletes its replica."""
    if head is not None and not head.marker:
        return False
    was_deleted = pending.cause is Cause.CHANGE or (head is not None and pending.cause is Cause.BACKFILL)
    return was_deleted and route.deletes
