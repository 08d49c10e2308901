"""S3's additional checksums in base64, for single bodies and multipart objects."""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from awscrt import checksums

from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.message_head import by_names
from plasmacloud.lightningstor.records import Part
from plasmacloud.rpc.bulk import Bytes

HEADER: Final = "x-amz-checksum-"
WHOLE_OBJECT: Final = "x-plasma-checksum"
"""``ALGORITHM:CHECKSUM`` of all the data, in a request that completes a replica whose original had no parts."""
COMPOSITE: Final = "COMPOSITE"
FULL_OBJECT: Final = "FULL_OBJECT"
TYPES: Final = {
    "CRC32": (COMPOSITE, FULL_OBJECT),
    "CRC32C": (COMPOSITE, FULL_OBJECT),
    "CRC64NVME": (FULL_OBJECT,),
    "SHA1": (COMPOSITE,),
    "SHA256": (COMPOSITE,),
    "SHA512": (COMPOSITE,),
}
"""The multipart checksum types that each algorithm supports. The first is the default."""
_CRCS: Final = {
    "CRC32": (checksums.crc32, checksums.combine_crc32, 4),
    "CRC32C": (checksums.crc32c, checksums.combine_crc32c, 4),
    "CRC64NVME": (checksums.crc64nvme, checksums.combine_crc64nvme, 8),
}


class RunningChecksum:
    """An incremental checksum. With an empty algorithm, it computes nothing."""

    def __init__(self, algorithm: str) -> None:
        self.algorithm = algorithm
        self._crc = 0
        self._hash = hashlib.new(algorithm.lower()) if algorithm.startswith("SHA") else None

    def update(self, data: Bytes) -> None:
        if self._hash is not None:
            self._hash.update(data)
        elif self.algorithm:
            self._crc = _CRCS[self.algorithm][0](data, self._crc)

    def text(self) -> str:
        """Return the checksum so far in base64."""
        if self._hash is not None:
            return b64encode(self._hash.digest()).decode()
        return b64encode(self._crc.to_bytes(_CRCS[self.algorithm][2])).decode() if self.algorithm else ""


async def compute(algorithm: str, data: AsyncIterator[Bytes]) -> str:
    checksum = RunningChecksum(algorithm)
    async for piece in data:
        checksum.update(piece)
    return checksum.text()


def algorithm_of(headers: Mapping[str, str]) -> str:
    """Return the checksum algorithm that a request uses or asks for, or "" if none."""
    found = _algorithms_named(*headers, headers.get("x-amz-trailer", "").lower()[:64])
    if len(found) > 1:
        raise S3Error("InvalidRequest", "a request may have only one checksum")
    algorithm = found[0] if found else headers.get(f"{HEADER}algorithm", "").upper()
    if algorithm and algorithm not in TYPES:
        raise not_implemented(f"the checksum {algorithm}")
    return algorithm


@by_names
def _algorithms_named(*names: str) -> list[str]:
    found = {name.removeprefix(HEADER).upper() for name in names if name.startswith(HEADER)}
    return list(found - {"ALGORITHM", "MODE", "TYPE"})


def combine(algorithm: str, kind: str, parts: Sequence[Part]) -> str:
    """Compute an object's checksum from those of its parts."""
    if not algorithm:
        return ""
    if kind == COMPOSITE:
        checksum = RunningChecksum(algorithm)
        checksum.update(b"".join(b64decode(part.checksum) for part in parts))
        return f"{checksum.text()}-{len(parts)}"
    crc, (_, join, length) = 0, _CRCS[algorithm]
    for part in parts:
        crc = join(crc, int.from_bytes(b64decode(part.checksum)), part.blob.plain_size)
    return b64encode(crc.to_bytes(length)).decode()


def type_of(checksum: str) -> str:
    """Return whether an object's checksum is `COMPOSITE` or `FULL_OBJECT`."""
    return COMPOSITE if "-" in checksum else FULL_OBJECT


def as_headers(algorithm: str, checksum: str) -> dict[str, str]:
    return {HEADER + algorithm.lower(): checksum, f"{HEADER}type": type_of(checksum)} if checksum else {}


def as_fields(algorithm: str, checksum: str) -> dict[str, str]:
    return {f"Checksum{algorithm}": checksum} if checksum else {}
