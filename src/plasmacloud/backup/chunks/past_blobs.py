"""A read-only view of a versioned S3 destination as it was at an earlier time.

Object lock protects versions, but a stolen key can still hide them behind delete markers or newer versions.
"""

from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from urllib.parse import unquote_plus

from plasmacloud.backup.chunks.blobs import BucketBlobs, range_header
from plasmacloud.base.errors import ConfigError
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.common.s3_protocol.documents import parse
from plasmacloud.vmc.storage.shared.chunks import Range

READ_ONLY = "a destination with ?at=TIME can only be read"


class PastBlobs(BucketBlobs):
    """`Blobs` that have the content which they had at the time ``at``."""

    def __init__(self, s3: S3Client, root: S3Path, at: datetime) -> None:
        super().__init__(s3, root)
        self._at = at
        self._listings: dict[str, tuple[dict[str, str], list[str]]] = {}

    async def read(self, name: str, span: Range | None = None) -> bytes | None:
        version, path = await self._version(name), self.path(name)
        return await self._s3.ask("GET", path, b"", range_header(span), versionId=version) if version else None

    async def read_all(self, folder: str, wanted: Callable[[str], object]) -> dict[str, bytes]:
        names = filter(wanted, await self.names(folder))
        return {name: await self.read(f"{folder}/{name}".lstrip("/")) or b"" for name in names}

    async def download(self, name: str, file: Path) -> None:
        if version := await self._version(name):
            await self._s3.download_file(self.path(name), file, versionId=version)

    async def names(self, folder: str, *, folders: bool = False) -> list[str]:
        versions, subfolders = await self._list(folder)
        return subfolders if folders else [name for name, version in versions.items() if version]

    async def write(self, name: str, data: bytes) -> None:
        raise ConfigError(READ_ONLY)

    async def create(self, name: str, data: bytes) -> None:
        raise ConfigError(READ_ONLY)

    async def delete(self, name: str) -> None:
        raise ConfigError(READ_ONLY)

    async def _version(self, name: str) -> str:
        folder, _, file = name.rpartition("/")
        return (await self._list(folder))[0].get(file, "")

    async def _list(self, folder: str) -> tuple[dict[str, str], list[str]]:
        """Return the version ID of each file in a folder, which is empty if it was deleted, and the subfolders."""
        prefix, subfolders = self.path(folder).below("").key, list[str]()
        query = {"versions": "", "prefix": prefix, "delimiter": "/", "encoding-type": "url"}
        newest: dict[str, tuple[datetime, str]] = {}
        while folder not in self._listings:
            page = parse(await self._s3.ask("GET", S3Path(self._root.bucket), b"", None, **query))
            for entry in page:
                if entry.tag == "CommonPrefixes":
                    subfolders.append(unquote_plus(entry.findtext("Prefix", "")).removeprefix(prefix).rstrip("/"))
                elif entry.tag in ("Version", "DeleteMarker"):
                    name = unquote_plus(entry.findtext("Key", "")).removeprefix(prefix)
                    written = datetime.fromisoformat(entry.findtext("LastModified", ""))
                    if written <= self._at and (name not in newest or newest[name][0] < written):
                        newest[name] = written, entry.findtext("VersionId", "") if entry.tag == "Version" else ""
            query["key-marker"] = unquote_plus(page.findtext("NextKeyMarker", ""))
            query.pop("version-id-marker", None)
            if marker := page.findtext("NextVersionIdMarker"):
                query["version-id-marker"] = marker
            if page.findtext("IsTruncated") != "true":
                self._listings[folder] = {name: version for name, (_, version) in newest.items()}, subfolders
        return self._listings[folder]
