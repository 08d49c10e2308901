"""Small named files below a backup destination, in a folder or in S3."""

import contextlib
import errno
import os
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Protocol, TypeVar

from plasmacloud.backup.chunks.names import BESIDE, locate
from plasmacloud.backup.chunks.summaries import read_folder, read_object
from plasmacloud.backup.share_calls import on_share
from plasmacloud.base.errors import StorageError, reported_as
from plasmacloud.base.files.durable_file import durable_file, sync_directory
from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.files.uncached import read_file_uncached, write_uncached
from plasmacloud.common.s3_protocol.accounts import S3Path
from plasmacloud.common.s3_protocol.client import S3Client, S3Failed
from plasmacloud.vmc.storage.shared.chunks import Range

_METADATA_BYTES = 64 << 10
"""Smaller files may use the floor of a full file system, so that backups can still be pruned."""
_READ_ERRORS = (errno.EIO, errno.EBADMSG, errno.EUCLEAN)

T = TypeVar("T")


def is_read_error(error: BaseException) -> bool:
    """Return whether a file system has failed a request for one file.

    The cause may be a bad sector, but a soft NFS mount reports its timeouts in the same way.
    """
    return getattr(error.__cause__, "errno", None) in _READ_ERRORS


class DeleteRefused(StorageError):
    """The destination's credentials may add files, but not delete them."""


class Blobs(Protocol):
    """Files with relative names such as ``chunks/a/1``. All methods raise `PlasmaError`.

    The names of borrowed chunks, and those that begin with `BESIDE`, lead to the folders of other VMs.
    """

    name: str
    """The last part of its location, which for a VM is the VM's name."""

    async def read_all(self, folder: str, wanted: Callable[[str], object]) -> dict[str, bytes]:
        """Return the content of the ``wanted`` files directly in a folder, by name."""

    async def read(self, name: str, span: Range | None = None) -> bytes | None:
        """Return a file's content or a part of it, or None if it does not exist."""

    async def write(self, name: str, data: bytes) -> None:
        """Write a file atomically and durably."""

    async def create(self, name: str, data: bytes) -> None:
        """Write a file unless it exists. Of concurrent callers, the first one wins if the storage can tell."""

    async def sync(self, folder: str) -> None:
        """Make an existing folder and its files durable. Call this before relying on files that were only listed.

        A killed `write` may leave a complete file, or a folder, that a power cut would still remove.
        """

    async def free_bytes(self) -> int | None:
        """Return the free space, or None if it is unknown."""

    async def delete(self, name: str) -> None:
        """Delete a file if it exists. Raises `DeleteRefused` at an append-only destination."""

    async def names(self, folder: str, *, folders: bool = False) -> list[str]:
        """Return the names of the files, or of the subfolders, directly in a folder."""


class FolderBlobs:
    """`Blobs` in a folder. The folder itself is never created, because its absence may be a missing mount.

    Large files bypass the page cache, so a test restore reads what the drive or the share has stored.
    """

    def __init__(self, root: Path) -> None:
        self._root, self.name = root, root.name

    async def read_all(self, folder: str, wanted: Callable[[str], object]) -> dict[str, bytes]:
        files = {name: await self.read(f"{folder}/{name}") for name in filter(wanted, await self.names(folder))}
        return {name: data for name, data in files.items() if data is not None}

    async def read(self, name: str, span: Range | None = None) -> bytes | None:
        def read(path: Path) -> bytes | None:
            try:
                if span is None:
                    return read_file_uncached(path)
                with path.open("rb", buffering=0) as file:
                    return os.pread(file.fileno(), span[1], span[0])
            except FileNotFoundError:
                return None

        return await self._in_thread("read", name, read)

    async def write(self, name: str, data: bytes) -> None:
        def write(path: Path) -> None:
            if len(data) > _METADATA_BYTES and measure(self._root).level() is Fullness.FULL:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            root, relative = self._locate(name)
            for folder in (root / each for each in reversed(Path(relative).parents[:-1])):
                if not folder.is_dir():
                    folder.mkdir(mode=0o700, exist_ok=True)
                    sync_directory(folder.parent)
            _write_file(path, data)

        await self._in_thread("write", name, write)

    async def create(self, name: str, data: bytes) -> None:
        def publish(path: Path) -> None:
            try:
                path.hardlink_to(self._root / draft)
            except OSError:
                if not path.exists():  # The file system has no hard links.
                    (self._root / draft).rename(path)
            (self._root / draft).unlink(missing_ok=True)
            sync_directory(path.parent)

        await self.write(draft := f"{name}.{secrets.token_hex(4)}", data)
        await self._in_thread("write", name, publish)

    async def sync(self, folder: str) -> None:
        def sync(path: Path) -> None:
            for each in (path, *path.parents[: len(Path(self._locate(folder)[1]).parts)]):
                sync_directory(each)

        await self._in_thread("sync", folder, sync)

    async def free_bytes(self) -> int | None:
        space = await self._in_thread("measure", "", measure)
        return space.until(Fullness.FULL) if space.total_bytes else None

    async def delete(self, name: str) -> None:
        def delete(path: Path) -> None:
            path.unlink(missing_ok=True)
            if name.startswith("unfinished/"):  # If this marker returned, it could condemn a finished backup.
                sync_directory(path.parent)
            if len(Path(name).parts) > 2 and not name.startswith(BESIDE):
                with contextlib.suppress(OSError):  # it is not empty yet
                    path.parent.rmdir()

        await self._in_thread("delete", name, delete)

    async def names(self, folder: str, *, folders: bool = False) -> list[str]:
        def names(path: Path) -> list[str]:
            try:
                with os.scandir(path) as entries:
                    return sorted(entry.name for entry in entries if entry.is_dir() == folders)
            except FileNotFoundError:
                return []

        return await self._in_thread("list", folder, names)

    def _locate(self, name: str) -> tuple[Path, str]:
        name = locate(name)
        return self._root.parent if name.startswith(BESIDE) else self._root, name.removeprefix(BESIDE)

    async def _in_thread(self, verb: str, name: str, work: Callable[[Path], T]) -> T:
        path = Path(*self._locate(name))
        with reported_as(StorageError, f"cannot {verb} {path}"):
            return await on_share(self._root, lambda: work(path))


def _write_file(path: Path, data: bytes) -> None:
    with durable_file(path) as file:
        write_uncached(file.fileno(), 0, data)


def range_header(span: Range | None) -> dict[str, str]:
    return {} if span is None else {"range": f"bytes={span[0]}-{sum(span) - 1}"}


class BucketBlobs:
    """`Blobs` below a prefix in S3."""

    def __init__(self, s3: S3Client, root: S3Path) -> None:
        self._s3 = s3
        self._root = root
        self._parent, _, self.name = root.key.rstrip("/").rpartition("/")

    def path(self, name: str) -> S3Path:
        """Return where a file or folder is stored."""
        name = locate(name)
        root = S3Path(self._root.bucket, self._parent) if name.startswith(BESIDE) else self._root
        return root.below(name.removeprefix(BESIDE))

    async def read_all(self, folder: str, wanted: Callable[[str], object]) -> dict[str, bytes]:
        return await read_folder(self._s3, self.path(folder), wanted)

    async def download(self, name: str, file: Path) -> None:
        """Copy a file of any size to the local disk, if it exists."""
        try:
            await self._s3.download_file(self.path(name), file)
        except S3Failed as error:
            if error.code != "NoSuchKey":
                raise

    async def read(self, name: str, span: Range | None = None) -> bytes | None:
        return await read_object(self._s3, self.path(name), range_header(span))

    async def write(self, name: str, data: bytes) -> None:
        await self._s3.ask("PUT", self.path(name), data)

    async def create(self, name: str, data: bytes) -> None:
        try:
            await self._s3.ask("PUT", self.path(name), data, {"if-none-match": "*"})
        except S3Failed:  # The object exists, or this S3 has no conditional writes.
            if await self.read(name) is None:
                await self.write(name, data)

    async def sync(self, folder: str) -> None:
        """Do nothing: an object is durable once it is listed."""

    async def free_bytes(self) -> int | None:
        return None

    async def delete(self, name: str) -> None:
        try:
            await self._s3.ask("DELETE", self.path(name))
        except S3Failed as error:
            if error.code in ("AccessDenied", "403"):
                raise DeleteRefused(str(error)) from error
            if error.code != "NoSuchKey":  # Google Cloud Storage reports a missing key.
                raise

    async def names(self, folder: str, *, folders: bool = False) -> list[str]:
        return await self._s3.names(self.path(folder), folders=folders)
