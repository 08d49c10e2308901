"""Reads all small files of a folder in S3 with a number of requests that does not grow with their count.

A listing gives the ETag of each file. The content comes from this process's memory or from the folder's summary, which
is one object with copies of the files, and is used only if its ETag is the listed one. Neither can thus be outdated.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import msgspec
import zstandard

from plasmacloud.base.tasks import overlapped
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed

_FEW: Final = 4
"""No more files than this are read one by one."""
_AT_ONCE: Final = 8
_MEMORY_BYTES: Final = 64 << 20
_SUMMARY: Final = "summary"

_Copies = dict[str, tuple[str, bytes]]
"""The ETag and content of each file."""


class _Memory:
    """The copies of the most recently read folders."""

    def __init__(self) -> None:
        self._folders: dict[str, tuple[_Copies, int]] = {}
        self._size_bytes = 0

    def get(self, folder: str) -> _Copies:
        return self._folders.get(folder, ({}, 0))[0]

    def put(self, folder: str, copies: _Copies) -> None:
        size_bytes = sum(len(data) + 256 for _, data in copies.values()) + 256
        self._size_bytes += size_bytes - self._folders.pop(folder, ({}, 0))[1]
        self._folders[folder] = copies, size_bytes
        while self._size_bytes > _MEMORY_BYTES:
            self._size_bytes -= self._folders.pop(next(iter(self._folders)))[1]


_memory: Final = _Memory()


async def read_folder(s3: S3Client, folder: S3Path, wanted: Callable[[str], object]) -> dict[str, bytes]:
    """Return the content of the ``wanted`` files directly in a folder, by name. Raises `S3Failed`."""
    return {name: data for name, (_, data) in (await _read(s3, folder, wanted))[0].items()}


async def summarize(s3: S3Client, folder: S3Path, wanted: Callable[[str], object]) -> None:
    """Bring a folder's summary up to date. Raises `S3Failed`."""
    copies, has_summary = await _read(s3, folder, wanted)
    if len(copies) > _FEW:
        packed = zstandard.ZstdCompressor(write_checksum=True).compress(msgspec.msgpack.encode(copies))
        await s3.ask("PUT", folder.below(_SUMMARY), packed)
    elif has_summary:
        await s3.ask("DELETE", folder.below(_SUMMARY))


async def read_object(s3: S3Client, path: S3Path, headers: dict[str, str] | None = None) -> bytes | None:
    """Return an object's content, or None if it does not exist. Raises `S3Failed`."""
    try:
        return await s3.ask("GET", path, b"", headers)
    except S3Failed as error:
        if error.code != "NoSuchKey":
            raise
        return None


async def _read(s3: S3Client, folder: S3Path, wanted: Callable[[str], object]) -> tuple[_Copies, bool]:
    """Return the files, and whether the folder has a summary."""

    def current(copies: _Copies) -> _Copies:
        return {name: copy for name, copy in copies.items() if copy[0] and etags.get(name) == copy[0]}

    async def fetch(name: str) -> tuple[str, bytes | None]:
        return name, await read_object(s3, folder.below(name))

    listed, key = await s3.etags(folder), f"{s3.origin} {folder}"
    etags = {name: etag for name, etag in listed.items() if wanted(name)}
    copies = current(_memory.get(key))
    if len(etags) - len(copies) > _FEW and _SUMMARY in listed:
        with contextlib.suppress(zstandard.ZstdError, msgspec.MsgspecError):
            packed = await read_object(s3, folder.below(_SUMMARY)) or b""
            copies |= current(msgspec.msgpack.decode(zstandard.decompress(packed), type=_Copies))
    async with overlapped(map(fetch, sorted(etags.keys() - copies.keys())), _AT_ONCE) as results:
        copies |= {name: (etags[name], data) async for name, data in results if data is not None}
    _memory.put(key, copies)
    return copies, _SUMMARY in listed
