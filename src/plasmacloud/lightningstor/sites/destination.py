"""Reads a replication destination, which is LightningStor or any other S3 service."""

from collections.abc import AsyncIterator, Mapping
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_plus

import msgspec

from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed, parse_result
from plasmacloud.common.s3_protocol.documents import document, fields, parse
from plasmacloud.lightningstor.api import checksums
from plasmacloud.lightningstor.records import RemoteBucket, Version
from plasmacloud.lightningstor.rules.values import read_time
from plasmacloud.lightningstor.sites.precedence import FOREIGN_MARK, MARK, ReplicaMark, mark_of, portable_headers
from plasmacloud.lightningstor.sites.roles import SUBRESOURCE, PeerState, SourceReport

DENIED: Final = ("403", "AccessDenied")
SPACE_RETURNS_S: Final = {"QuotaExceeded": 5.0, "InsufficientStorage": 930.0, "XMinioStorageFull": 930.0}
"""The refusals for lack of space, each with the time that the space of a deleted object may take to become free."""
_INTERRUPTIONS: Final = ("500", "InternalError", "RequestTimeout", "IncompleteBody")
_OUTAGES: Final = frozenset(
    {
        *("", "502", "503", "504", "ServiceUnavailable", "SlowDown", "NoSuchBucket"),
        *("InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "RequestTimeTooSkewed"),
    }
)


class ListedObject(NamedTuple):
    key: str
    size: int
    etag: str
    modified_ms: int


class RemoteObject(NamedTuple):
    """The result of a HEAD request. The names in ``headers`` are lower case."""

    size: int
    etag: str
    mark: ReplicaMark
    headers: Mapping[str, str]

    def has_content_of(self, version: Version) -> bool:
        """Compare sizes and ETags. Original ETags count too, since parts and encryption change a replica's ETag."""
        return self.size == version.size and bool({self.etag, self.mark.etag} & {version.etag, mark_of(version).etag})

    def has_headers_of(self, version: Version) -> bool:
        """Compare the metadata. The service may add standard headers."""
        expected = portable_headers(version)
        names = {name for name in self.headers if name.startswith("x-amz-meta-")} - {FOREIGN_MARK}
        return all(self.headers.get(name) == expected.get(name) for name in names | expected.keys())


def is_outage(error: BaseException) -> bool:
    """Return whether an error concerns the whole destination instead of one object."""
    return isinstance(error, S3Failed) and error.code in _OUTAGES


def is_interruption(error: BaseException) -> bool:
    """Return whether a request failed without being refused, so that it may have been executed, or may still be."""
    return not isinstance(error, S3Failed) or is_outage(error) or error.code in _INTERRUPTIONS


class Destination:
    """A replication destination, whose keys are relative to its prefix. Methods raise `S3Failed`."""

    def __init__(self, s3: S3Client, remote: RemoteBucket) -> None:
        self.s3 = s3
        self._bucket = S3Path(remote.bucket)
        self._prefix = S3Path(remote.bucket, remote.prefix).below("").key

    def path(self, key: str) -> S3Path:
        return S3Path(self._bucket.bucket, self._prefix + key)

    async def read_state(self) -> PeerState | None:
        """Return the destination's role, or None if the service has no roles. Other services list or refuse."""
        query = {SUBRESOURCE: "", "prefix": self._prefix, "max-keys": "0"}
        try:
            return msgspec.json.decode(await self.s3.ask("GET", self._bucket, b"", None, **query), type=PeerState)
        except msgspec.DecodeError:
            return None
        except S3Failed as error:
            if is_outage(error) or error.code == "InternalError":
                raise
            return None

    async def new_token(self, source: str) -> str:
        """Have LightningStor replace a source's fencing token. Return the new one, or "" if it issues none."""
        query = {SUBRESOURCE: source, "prefix": self._prefix}
        try:
            return (await self.s3.ask("POST", self._bucket, b"", None, **query)).decode()
        except S3Failed as error:
            if error.code not in (*DENIED, "NotImplemented"):
                raise
            return ""

    async def report(self, report: SourceReport) -> None:
        """Tell LightningStor how current its bucket is."""
        await self.s3.ask("PUT", self._bucket, msgspec.json.encode(report), None, **{SUBRESOURCE: ""})

    async def head(self, key: str) -> RemoteObject | None:
        """Return an object's metadata, or None if it does not exist."""
        try:
            async with self.s3.open("HEAD", self.path(key)) as response:
                headers = {name.lower(): value for name, value in response.headers.items()}
        except S3Failed as error:
            if error.code == "404":
                return None
            raise
        etag, modified = headers.get("etag", "").strip('"'), headers.get("last-modified")
        # The date has whole seconds. Rounding up keeps an object that may be the newer one.
        modified_ms = int(parsedate_to_datetime(modified).timestamp()) * 1000 + 999 if modified else 0
        mark = ReplicaMark.read(headers, modified_ms, etag, MARK if MARK in headers else FOREIGN_MARK)
        return RemoteObject(int(headers.get("content-length", 0)), etag, mark, headers)

    async def has_metadata_of(self, key: str, replica: RemoteObject, version: Version) -> bool:
        """Return whether a replica has the version's metadata and tags."""
        if not replica.has_headers_of(version):
            return False
        if not version.tags and replica.headers.get("x-amz-tagging-count", "0") == "0":
            return True
        try:
            tags = parse(await self.s3.ask("GET", self.path(key), tagging="")).iterfind("TagSet/Tag")
        except S3Failed as error:
            if error.code not in ("501", "NotImplemented"):
                raise
            return False
        return {tag.findtext("Key", ""): tag.findtext("Value", "") for tag in tags} == version.tags

    async def update_metadata(
        self, key: str, version: Version, headers: dict[str, str], origin: dict[str, str]
    ) -> bool:
        """Apply the headers of an upload without sending data. Return False if the replica has other data."""
        path, replica = self.path(key), await self.head(key)
        if replica is None or not replica.has_content_of(version):
            return False
        if replica.mark.written_ms == mark_of(version).written_ms and replica.has_headers_of(version):
            tags = fields(Tag=[fields(Key=name, Value=value) for name, value in version.tags.items()])
            await self.s3.ask("PUT", path, document("Tagging", fields(TagSet=tags)), origin, tagging="")
            return True
        copy = {f"x-amz-{name}-directive": "REPLACE" for name in ("metadata", "tagging")}
        copy["x-amz-copy-source"] = quote(f"/{path.bucket}/{path.key}")
        copy["x-amz-copy-source-if-match"] = f'"{replica.etag}"'
        if version.algorithm and checksums.type_of(version.checksum) == checksums.FULL_OBJECT:
            copy[f"{checksums.HEADER}algorithm"] = version.algorithm
        parse_result(path, await self.s3.ask("PUT", path, b"", headers | origin | copy))
        return True

    async def objects(self, after: str = "", page_size: int = 1000) -> AsyncIterator[ListedObject]:
        """Yield the objects in the order of their keys."""
        query = {"list-type": "2", "prefix": self._prefix, "encoding-type": "url", "max-keys": str(page_size)}
        if self._prefix or after:
            query["start-after"] = self._prefix + after
        while True:
            try:
                page = parse(await self.s3.ask("GET", self._bucket, b"", None, **query))
            except ValueError:
                raise S3Failed(f"{self._bucket}: the response is not an S3 listing", "MalformedXML") from None
            for each in page.iterfind("Contents"):
                yield ListedObject(
                    unquote_plus(each.findtext("Key", "")).removeprefix(self._prefix),
                    int(each.findtext("Size", "0")),
                    each.findtext("ETag", "").strip('"'),
                    read_time(each.findtext("LastModified", ""), "LastModified"),
                )
            if not (token := page.findtext("NextContinuationToken")):
                return
            query["continuation-token"] = token
