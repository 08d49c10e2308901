"""The door through which images come into a pool's directory, at an address that the store knows.

An image has its name only when it is complete, has the checksum that was said, and a disk can be made of it. Whatever
goes wrong before, nothing is left of it.
"""

import asyncio
import contextlib
import hashlib
import os
import secrets
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import ServerTls
from plasmacloud.base.units import format_size
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.model.records import IMAGE_SERVERS, ImageServer, encode_record
from plasmacloud.vmc.qemu_programs import Qemu
from plasmacloud.vmc.storage.images.boot_check import check_bootable
from plasmacloud.vmc.storage.images.formats import ENDING_OF, ENDINGS, ImageError, recognise
from plasmacloud.vmc.storage.images.protocol import (
    LINE_BYTES,
    NOT_HERE,
    PART_BYTES,
    Answer,
    DeleteImage,
    ImageInfo,
    ImageRefused,
    ImportImage,
    ListImages,
    Request,
    SendDisk,
    check_image_name,
    read_line,
)
from plasmacloud.vmc.storage.images.provisioning import (
    BUILT_IN,
    disk_size,
    files_of,
    find_image,
    is_built_in,
    list_images,
)
from plasmacloud.vmc.storage.images.unbootable import UnbootableImages

KEPT_FREE_BYTES: Final = 1 << 30
"""Guests need room to write, too."""
_SYNC_BYTES: Final = 64 << 20
"""Little by little: a medium that is busy with gigabytes makes the guests wait."""
_IDLE_S: Final = 60.0
_LEASE_S: Final = 3
_RETRY_S: Final = 0.5

CopyDisk = Callable[[str, Path, Callable[[], Awaitable[None]]], Awaitable[bool]]
"""See `PoolServer.copy_disk`."""

log = get_logger("pool")


@contextlib.asynccontextmanager
async def receiving_images(
    client: Client,
    pool: str,
    directory: Path,
    qemu: Qemu,
    *,
    listen: Address,
    advertise: Address,
    tls: ServerTls | None = None,
    copy_disk: CopyDisk | None = None,
) -> AsyncIterator[None]:
    """Take images meanwhile. Port 0 is any that is free, in both addresses. ``tls`` None: in plain text.

    Raises `ConfigError`.
    """
    door = _Door(directory, qemu, copy_disk)
    try:
        server = await asyncio.start_server(
            door.open, listen.host, listen.port, limit=LINE_BYTES, ssl=None if tls is None else tls.context
        )
    except OSError as error:
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        where = f"{listen.host}, port {listen.port}" if listen.port else listen.host
        hint = "is it an address of this machine, and --image-port free?"
        raise ConfigError(f"cannot take images at {where}: {why}", hint=hint) from error
    address = str(Address(advertise.host, advertise.port or server.sockets[0].getsockname()[1]))
    telling = asyncio.create_task(_tell(client, ImageServer(pool=pool, address=address, tls=tls is not None)))
    try:
        yield
    finally:
        server.close()
        for task in (telling, *door.busy):
            task.cancel()
        await asyncio.gather(telling, *door.busy, return_exceptions=True)


async def _tell(client: Client, server: ImageServer) -> None:
    """Keep the address in the store."""
    record = encode_record(server)
    while True:
        with contextlib.suppress(ClientError):
            async with client.lease(_LEASE_S) as lease:
                await client.put(f"{IMAGE_SERVERS}{server.pool}/{server.address}", record, lease=lease.id)
                await lease.lost.wait()
        await asyncio.sleep(_RETRY_S)


class _Door:
    """Answers the requests, each in a task of its own."""

    def __init__(self, directory: Path, qemu: Qemu, copy_disk: CopyDisk | None) -> None:
        for unfinished in directory.glob(".*.part"):
            unfinished.unlink()
        self._directory = directory
        self._qemu = qemu
        self._unbootable = UnbootableImages(directory)
        self._copy_disk = copy_disk
        self.busy: set[asyncio.Task[None]] = set()

    async def open(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.busy.add(task)
        try:
            answer = await self._answer(reader, writer)
            await _say(writer, answer)
        except (OSError, EOFError, ValueError) as error:  # whoever has asked is gone, or is no client of ours
            log.debug("a request about images ended", problem=str(error))
        except asyncio.CancelledError:
            pass  # the server ends; asyncio would report it as an error
        finally:
            self.busy.discard(task)
            writer.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Answer:
        async with asyncio.timeout(_IDLE_S):
            request = await read_line(reader, Request)
        try:
            match request:
                case ListImages():
                    return Answer(images=await asyncio.to_thread(self._list))
                case DeleteImage(name=name):
                    await asyncio.to_thread(self._delete, name)
                    log.info("an image is deleted", image=name)
                case SendDisk(disk=disk):
                    await self._send(disk, writer)
                case ImportImage():
                    image = await self._import(request, reader, writer)
                    log.info("an image is imported", image=image.name, format=image.format, bytes=image.file_bytes)
                    return Answer(images=(image,))
        except OSError as error:
            if isinstance(error, ConnectionError | TimeoutError):
                raise
            return Answer(problem=f"the pool's directory of images: {error.strerror}")
        except PlasmaError as error:
            return Answer(problem=str(error), hint=error.hint or "")
        return Answer()

    async def _send(self, disk: str, writer: asyncio.StreamWriter) -> None:
        draft = self._directory / f".{secrets.token_hex(4)}.part"
        try:
            if self._copy_disk is None or not await self._copy_disk(disk, draft, lambda: _say(writer, Answer())):
                raise ImageRefused(NOT_HERE)
            with draft.open("rb") as file:
                await _say(
                    writer, Answer(images=(ImageInfo(name=disk, format="qcow2", file_bytes=draft.stat().st_size),))
                )
                try:
                    while part := await asyncio.to_thread(file.read, PART_BYTES):
                        writer.write(part)
                        await asyncio.wait_for(writer.drain(), _IDLE_S)
                except OSError as error:  # an answer now would be taken for bytes of the disk
                    raise ConnectionAbortedError from error
            log.info("a disk is sent", disk=disk)
        finally:
            await asyncio.to_thread(draft.unlink, missing_ok=True)

    def _list(self) -> tuple[ImageInfo, ...]:
        unbootable = self._unbootable.scan()
        return tuple(self._describe(name, unbootable.get(name, "")) for name in list_images(self._directory))

    def _describe(self, name: str, problem: str = "") -> ImageInfo:
        if is_built_in(self._directory, name):
            return ImageInfo(name=name, format="built in")
        try:
            image = find_image(self._directory, name)
            return ImageInfo(name=name, format=image.format, file_bytes=image.path.stat().st_size, problem=problem)
        except ImageError as error:
            return ImageInfo(name=name, problem=str(error))

    def _delete(self, name: str) -> None:
        if is_built_in(self._directory, name):
            raise ImageRefused(f"{name} is built in")
        files = files_of(self._directory, check_image_name(name))
        if not files:
            raise ImageRefused(f"there is no image {name!r}", hint="see `plasma image list`")
        for path in files:
            path.unlink()
        _sync(self._directory)

    async def _import(
        self, wanted: ImportImage, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> ImageInfo:
        name = check_image_name(wanted.name)
        if name.endswith(ENDINGS):
            raise ImageRefused(f"{name!r} is the name of a file", hint="say what VMs are to call it, without ending")
        self._check_free(wanted)
        draft = self._directory / f".{name}.{secrets.token_hex(4)}.part"
        try:
            with draft.open("xb") as file:
                arriving = _Arriving(file)
                await _say(writer, Answer())
                while data := await _part(reader):
                    self._check_room(wanted.size_bytes - arriving.size_bytes, len(data))
                    await asyncio.to_thread(arriving.add, data)
                    await _say(writer, Answer())
                await asyncio.to_thread(arriving.sync)
            arriving.check(wanted)
            return await self._finish(draft, wanted)
        finally:
            draft.unlink(missing_ok=True)

    async def _finish(self, draft: Path, wanted: ImportImage) -> ImageInfo:
        """Give it its name."""
        try:
            image = recognise(draft)
            if image.size_bytes is None:
                await disk_size(self._qemu, image)
            if wanted.must_boot:
                await asyncio.to_thread(check_bootable, self._qemu, image)
        except ImageError as error:
            raise ImageRefused(str(error).replace(f"the image {draft.name}", "this image"), hint=error.hint) from error
        self._check_free(wanted)  # somebody else may have been quicker
        self._publish(draft, wanted.name, image.format)
        await asyncio.to_thread(_sync, self._directory)
        return self._describe(wanted.name)

    def _publish(self, draft: Path, name: str, kind: str) -> None:
        """In the place of all files of this name."""
        before = files_of(self._directory, name)
        path = self._directory / (name + ENDING_OF[kind])
        draft.rename(path)
        for old in before:
            if old != path:
                old.unlink()

    def _check_free(self, wanted: ImportImage) -> None:
        if wanted.name in BUILT_IN:
            raise ImageRefused(f"{wanted.name} is built in", hint="take another name")
        if files_of(self._directory, wanted.name) and not wanted.replace:
            raise ImageRefused(f"there is an image {wanted.name!r} already", hint="--replace, or another name")
        self._check_room(wanted.size_bytes, 0)

    def _check_room(self, announced_bytes: int, part_bytes: int) -> None:
        """For all that is still to come, as far as it is known."""
        needed = max(announced_bytes, part_bytes)
        free = max(0, shutil.disk_usage(self._directory).free - KEPT_FREE_BYTES)
        if needed > free:
            raise ImageRefused(
                f"the pool has room for images of {format_size(free)}, and {format_size(needed)} are to come",
                hint=f"{format_size(KEPT_FREE_BYTES)} stays free for what guests write",
            )


class _Arriving:
    """A file that is written, and its checksum."""

    def __init__(self, file: BinaryIO) -> None:
        self.size_bytes = 0
        self._file = file
        self._hash = hashlib.sha256()
        self._synced_bytes = 0

    def add(self, data: bytes) -> None:
        self._file.write(data)
        self._hash.update(data)
        self.size_bytes += len(data)
        if self.size_bytes - self._synced_bytes >= _SYNC_BYTES:
            self.sync()

    def sync(self) -> None:
        self._file.flush()
        os.fdatasync(self._file.fileno())
        self._synced_bytes = self.size_bytes

    def check(self, wanted: ImportImage) -> None:
        """Raises `ImageRefused` if it is not what was announced."""
        if wanted.size_bytes and wanted.size_bytes != self.size_bytes:
            raise ImageRefused(f"it has {self.size_bytes} bytes instead of {wanted.size_bytes}")
        found = self._hash.hexdigest()
        if wanted.sha256 and wanted.sha256.lower() != found:
            raise ImageRefused(f"its SHA-256 is {found}, not {wanted.sha256.lower()}")


async def _part(reader: asyncio.StreamReader) -> bytes:
    """Empty: that was all. Raises `EOFError`, `TimeoutError` and `ValueError`."""
    async with asyncio.timeout(_IDLE_S):
        length = int.from_bytes(await reader.readexactly(4))
        if length > PART_BYTES:
            raise ValueError(f"a part of {length} bytes")
        return await reader.readexactly(length)


async def _say(writer: asyncio.StreamWriter, answer: Answer) -> None:
    writer.write(msgspec.json.encode(answer) + b"\n")
    async with asyncio.timeout(_IDLE_S):
        await writer.drain()


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
