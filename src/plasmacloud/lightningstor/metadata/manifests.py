"""The parts of an object, indexed by offset, and a cache for those of multipart objects."""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from itertools import accumulate
from typing import Final

from plasmacloud.client import Client
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import Blob, Part

_CACHED_PARTS: Final = 100_000


class Manifest:
    """An object's parts. ``offsets`` has the start of each part, followed by the object's size."""

    def __init__(self, parts: list[Part]) -> None:
        self.parts = parts
        self.offsets = list(accumulate((part.blob.plain_size for part in parts), initial=0))

    def locate(self, start: int, end: int) -> tuple[list[Blob], int, int]:
        """Return the blobs that hold a range, and the range relative to the first of them."""
        first, stop = bisect_right(self.offsets, start) - 1, bisect_left(self.offsets, end)
        return [part.blob for part in self.parts[first:stop]], start - self.offsets[first], end - self.offsets[first]


class ManifestCache:
    """The most recently used manifests. A manifest never changes, and its upload ID is never reused."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._manifests = OrderedDict[str, Manifest]()
        self._parts = 0

    async def get(self, upload_id: str) -> Manifest:
        """Return a completed upload's manifest. Raises `S3Error` and `ClientError`."""
        if upload_id not in self._manifests:
            record = (await self._client.get(records.MANIFESTS + upload_id.encode())).first
            if record is None:
                raise S3Error("ServiceUnavailable", "the object was replaced concurrently; retry the request")
            if upload_id not in self._manifests:  # Another request may have read it meanwhile.
                self._add(upload_id, Manifest(records.decode_manifest(record.value)))
        self._manifests.move_to_end(upload_id)
        return self._manifests[upload_id]

    def _add(self, upload_id: str, manifest: Manifest) -> None:
        self._parts += len(manifest.parts)
        while self._parts > _CACHED_PARTS:
            self._parts -= len(self._manifests.popitem(last=False)[1].parts)
        self._manifests[upload_id] = manifest
