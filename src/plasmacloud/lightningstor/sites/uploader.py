"""Uploads objects to a destination with their checksums, and resumes an interrupted upload at its next part.

The ID of each multipart upload is kept in the store, so that the next leader resumes it too.
"""

import asyncio
import contextlib
import hashlib
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from plasmacloud.client import Client
from plasmacloud.common.s3_protocol.client import S3Failed, parse_result
from plasmacloud.common.s3_protocol.documents import Xml, document, fields
from plasmacloud.lightningstor.api import checksums
from plasmacloud.lightningstor.metadata.manifests import Manifest
from plasmacloud.lightningstor.records import Version, pack, transfer_key
from plasmacloud.lightningstor.sites.destination import DENIED, SPACE_RETURNS_S, Destination, is_interruption, is_outage
from plasmacloud.lightningstor.sites.precedence import STALE_TOKEN
from plasmacloud.lightningstor.sites.queue import SMALL_BYTES
from plasmacloud.rpc.bulk import Bytes

_PART_BYTES: Final = 16 << 20
_MOST_PARTS: Final = 10_000


class Outgoing(NamedTuple):
    """An object to upload. ``read`` yields a range of it, and every request carries the ``origin`` headers."""

    key: str
    version: Version
    manifest: Manifest
    read: Callable[[int, int], AsyncIterator[Bytes]]
    headers: dict[str, str]
    origin: dict[str, str]

    @property
    def is_composite(self) -> bool:
        """Whether the checksum depends on the object's original parts."""
        return checksums.type_of(self.version.checksum) == checksums.COMPOSITE

    @property
    def part_algorithm(self) -> str:
        """The checksum algorithm of the parts. It is empty if S3 cannot derive the object's checksum from them."""
        algorithm, kind = self.version.algorithm, checksums.type_of(self.version.checksum)
        return algorithm if kind in checksums.TYPES.get(algorithm, ()) else ""

    def part_ranges(self) -> list[tuple[int, int]]:
        if self.is_composite:
            return list(pairwise(self.manifest.offsets))
        size = self.version.size
        return list(pairwise([*range(0, size, max(_PART_BYTES, -(-size // _MOST_PARTS))), size]))


class _Transfer(msgspec.Struct, frozen=True):
    """A multipart upload at the destination. ``fingerprint`` identifies the data and metadata that it is for."""

    upload_id: str
    fingerprint: bytes


class Uploader:
    """Uploads one bucket's objects. ``buffers`` limits the large bodies in memory. Raises `PlasmaError`."""

    def __init__(self, client: Client, bucket: str, destination: Destination, buffers: asyncio.Semaphore) -> None:
        self._client, self._bucket, self._buffers = client, bucket, buffers
        self._s3, self._path = destination.s3, destination.path
        self._transfers: dict[str, _Transfer] = {}
        self._sent: dict[str, dict[int, Xml]] = {}  # by upload ID: the parts as the completion lists them

    async def load(self) -> None:
        """Read the uploads that earlier leaders have left unfinished."""
        async for record in self._client.scan(prefix := transfer_key(self._bucket), prefix=True):
            key = record.key.removeprefix(prefix).decode()
            self._transfers[key] = msgspec.msgpack.decode(record.value, type=_Transfer)

    async def upload(self, item: Outgoing) -> None:
        version = item.version
        if version.size <= _PART_BYTES and not item.is_composite:
            await self._put(item, 0, version.size, item.headers | _checksum_header(version.algorithm, version.checksum))
            return
        try:
            await self._upload_parts(item, await self._begin(item))
        except S3Failed as error:
            if not is_interruption(error) and error.code not in (STALE_TOKEN, *SPACE_RETURNS_S):
                await self.abort(item.key)
            raise
        await self._forget(item.key)

    async def abort(self, key: str) -> None:
        """Abort a key's unfinished upload, if it has one."""
        if (transfer := self._transfers.get(key)) is None:
            return
        try:
            await self._s3.ask("DELETE", self._path(key), uploadId=transfer.upload_id)
        except S3Failed as error:
            if is_outage(error):
                raise
        await self._forget(key)

    async def abort_all(self) -> None:
        for key in list(self._transfers):
            await self.abort(key)

    async def _forget(self, key: str) -> None:
        await self._client.delete(transfer_key(self._bucket, key))
        self._sent.pop(self._transfers.pop(key).upload_id, None)

    async def _begin(self, item: Outgoing) -> str:
        """Return the ID of the object's upload, which is created unless it can be resumed."""
        version, headers, path = item.version, dict(item.headers), self._path(item.key)
        if item.part_algorithm:
            headers[f"{checksums.HEADER}algorithm"] = item.part_algorithm
            headers[f"{checksums.HEADER}type"] = checksums.type_of(version.checksum)
        identity = version.blob, version.upload_id, version.modified_ms, headers, item.part_ranges()
        fingerprint = hashlib.sha256(pack(identity)).digest()
        if (transfer := self._transfers.get(item.key)) is None or transfer.fingerprint != fingerprint:
            await self.abort(item.key)
            created = parse_result(path, await self._s3.ask("POST", path, b"", headers | item.origin, uploads=""))
            transfer = self._transfers[item.key] = _Transfer(created.findtext("UploadId", ""), fingerprint)
            self._sent[transfer.upload_id] = {}
            await self._client.put(transfer_key(self._bucket, item.key), pack(transfer))
        return transfer.upload_id

    async def _upload_parts(self, item: Outgoing, upload_id: str) -> None:
        if upload_id not in self._sent:
            self._sent[upload_id] = await self._list_parts(item, upload_id)
        sent, version, algorithm = self._sent[upload_id], item.version, item.part_algorithm
        for number, (start, end) in enumerate(item.part_ranges(), 1):
            if number not in sent:
                checksum = await _part_checksum(item, number, start, end)
                headers = _checksum_header(algorithm, checksum)
                etag = await self._put(item, start, end, headers, uploadId=upload_id, partNumber=str(number))
                sent[number] = fields(PartNumber=number, ETag=etag, **checksums.as_fields(algorithm, checksum))
        headers, path = dict(item.origin), self._path(item.key)
        if version.checksum and not algorithm:
            headers[checksums.WHOLE_OBJECT] = f"{version.algorithm}:{version.checksum}"
        elif not item.is_composite:
            headers |= checksums.as_headers(algorithm, version.checksum)
        parts = document("CompleteMultipartUpload", fields(Part=[sent[number] for number in sorted(sent)]))
        parse_result(path, await self._s3.ask("POST", path, parts, headers, uploadId=upload_id))

    async def _list_parts(self, item: Outgoing, upload_id: str) -> dict[int, Xml]:
        """Return the parts that have arrived. A key that may only write has to send them all again."""
        parts, path = dict[int, Xml](), self._path(item.key)
        names = "PartNumber", "ETag", f"Checksum{item.part_algorithm}"
        while True:
            query = {"uploadId": upload_id, "part-number-marker": str(marker := max(parts, default=0))}
            try:
                page = parse_result(path, await self._s3.ask("GET", path, b"", None, **query))
            except S3Failed as error:
                if error.code in DENIED:
                    return parts
                raise
            for part in page.iterfind("Part"):
                parts[int(part.findtext("PartNumber", ""))] = fields(**{name: part.findtext(name) for name in names})
            if page.findtext("IsTruncated") != "true" or max(parts, default=0) == marker:
                return parts

    async def _put(self, item: Outgoing, start: int, end: int, headers: dict[str, str], **query: str) -> str:
        """Send a range in one request, and return its ETag."""
        path, headers = self._path(item.key), headers | item.origin
        async with self._buffers if end - start > SMALL_BYTES else contextlib.nullcontext():
            if end - start > _PART_BYTES:  # A streamed body is not signed, and object lock requires a digest.
                md5 = hashlib.md5(usedforsecurity=False)
                async for piece in item.read(start, end):
                    md5.update(piece)
                headers["content-md5"] = b64encode(md5.digest()).decode()
            data = (bytes(piece) async for piece in item.read(start, end))
            return await self._s3.put_stream(path, data, end - start, headers, **query)


async def _part_checksum(item: Outgoing, number: int, start: int, end: int) -> str:
    if item.is_composite:
        return item.manifest.parts[number - 1].checksum
    return item.part_algorithm and await checksums.compute(item.part_algorithm, item.read(start, end))


def _checksum_header(algorithm: str, checksum: str) -> dict[str, str]:
    return {checksums.HEADER + algorithm.lower(): checksum} if checksum else {}
