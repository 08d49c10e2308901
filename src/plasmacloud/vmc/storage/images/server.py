"""The TCP server that imports images into a pool's directory. It publishes its address in the store.

An image gets its final name only when it is complete, matches the announced checksum, and is usable as a disk. A failed
import leaves no file behind.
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
from plasmacloud.base.files.durable_file import sync_directory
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
"""The space that imports leave free for the writes of guests."""
_SYNC_BYTES: Final = 64 << 20
"""An import syncs this often, because syncing gigabytes at once would stall the guests."""
_IDLE_S: Final = 60.0
_LEASE_S: Final = 3
_RETRY_S: Final = 0.5

CopyDisk = Callable[[str, Path, Callable[[], Awaitable[None]]], Awaitable[bool]]
"""The signature of `PoolServer.copy_disk`."""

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
    """Serve image requests until the block ends. Port 0 means any free port, and ``tls=None`` means plaintext.

    Raises `ConfigError`.
    """
    handler = _RequestHandler(directory, qemu, copy_disk)
    try:
        server = await asyncio.start_server(
            handler.open, listen.host, listen.port, limit=LINE_BYTES, ssl=None if tls is None else tls.context
        )
    except OSError as error:
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        where = f"{listen.host}, port {listen.port}" if listen.port else listen.host
        hint = "check that the address belongs to this machine and that --image-port is free"
        raise ConfigError(f"cannot listen for image imports on {where}: {why}", hint=hint) from error
    address = str(Address(advertise.host, advertise.port or server.sockets[0].getsockname()[1]))
    registering = asyncio.create_task(_register(client, ImageServer(pool=pool, address=address, tls=tls is not None)))
    try:
        yield
    finally:
        server.close()
        for task in (registering, *handler.busy):
            task.cancel()
        await asyncio.gather(registering, *handler.busy, return_exceptions=True)


async def _register(client: Client, server: ImageServer) -> None:
    """Keep the server's address registered in the store."""
    record = encode_record(server)
    while True:
        with contextlib.suppress(ClientError):
            async with client.lease(_LEASE_S) as lease:
                await client.put(f"{IMAGE_SERVERS}{server.pool}/{server.address}", record, lease=lease.id)
                await lease.lost.wait()
        await asyncio.sleep(_RETRY_S)


class _RequestHandler:
    """Handles each request in its own task."""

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
            await _respond(writer, answer)
        except (OSError, EOFError, ValueError) as error:  # The client disconnected, or does not speak this protocol.
            log.debug("an image request was aborted", problem=str(error))
        except asyncio.CancelledError:
            pass  # The server is stopping; asyncio would log the cancellation as an error.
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
                    log.info("deleted an image", image=name)
                case SendDisk(disk=disk):
                    await self._send(disk, writer)
                case ImportImage():
                    image = await self._import(request, reader, writer)
                    log.info("imported an image", image=image.name, format=image.format, bytes=image.file_bytes)
                    return Answer(images=(image,))
        except OSError as error:
            if isinstance(error, ConnectionError | TimeoutError):
                raise
            return Answer(problem=f"cannot access the pool's image directory: {error.strerror}")
        except PlasmaError as error:
            return Answer(problem=str(error), hint=error.hint or "")
        return Answer()

    async def _send(self, disk: str, writer: asyncio.StreamWriter) -> None:
        draft = self._directory / f".{secrets.token_hex(4)}.part"
        try:
            if self._copy_disk is None or not await self._copy_disk(disk, draft, lambda: _respond(writer, Answer())):
                raise ImageRefused(NOT_HERE)
            with draft.open("rb") as file:
                await _respond(
                    writer, Answer(images=(ImageInfo(name=disk, format="qcow2", file_bytes=draft.stat().st_size),))
                )
                try:
                    while part := await asyncio.to_thread(file.read, PART_BYTES):
                        writer.write(part)
                        await asyncio.wait_for(writer.drain(), _IDLE_S)
                except OSError as error:  # The client would mistake an error response for disk data.
                    raise ConnectionAbortedError from error
            log.info("sent a copy of a disk", disk=disk)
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
            raise ImageRefused(f"the image {name} is built in and cannot be deleted")
        files = files_of(self._directory, check_image_name(name))
        if not files:
            raise ImageRefused(f"there is no image {name!r}", hint="see `plasma image list`")
        for path in files:
            path.unlink()
        sync_directory(self._directory)

    async def _import(
        self, wanted: ImportImage, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> ImageInfo:
        name = check_image_name(wanted.name)
        if name.endswith(ENDINGS):
            raise ImageRefused(f"{name!r} is the name of a file", hint="name the image without a suffix")
        self._check_free(wanted)
        draft = self._directory / f".{name}.{secrets.token_hex(4)}.part"
        try:
            with draft.open("xb") as file:
                arriving = _IncomingImage(file)
                await _respond(writer, Answer())
                while data := await _part(reader):
                    self._check_space(wanted.size_bytes - arriving.size_bytes, len(data))
                    await asyncio.to_thread(arriving.add, data)
                    await _respond(writer, Answer())
                await asyncio.to_thread(arriving.sync)
            arriving.check(wanted)
            return await self._finish(draft, wanted)
        finally:
            draft.unlink(missing_ok=True)

    async def _finish(self, draft: Path, wanted: ImportImage) -> ImageInfo:
        """Validate the received file and publish it under its name."""
        try:
            image = recognise(draft)
            if image.size_bytes is None:
                await disk_size(self._qemu, image)
            if wanted.must_boot:
                await asyncio.to_thread(check_bootable, self._qemu, image)
        except ImageError as error:
            raise ImageRefused(str(error).replace(f"the image {draft.name}", "this image"), hint=error.hint) from error
        self._check_free(wanted)  # Another import may have taken the name meanwhile.
        self._publish(draft, wanted.name, image.format)
        await asyncio.to_thread(sync_directory, self._directory)
        return self._describe(wanted.name)

    def _publish(self, draft: Path, name: str, kind: str) -> None:
        """Rename the file into place, and delete older images of the same name."""
        before = files_of(self._directory, name)
        path = self._directory / (name + ENDING_OF[kind])
        draft.rename(path)
        for old in before:
            if old != path:
                old.unlink()

    def _check_free(self, wanted: ImportImage) -> None:
        if wanted.name in BUILT_IN:
            raise ImageRefused(f"the image {wanted.name} is built in", hint="choose another name")
        if files_of(self._directory, wanted.name) and not wanted.replace:
            raise ImageRefused(
                f"the image {wanted.name!r} already exists", hint="pass --replace, or choose another name"
            )
        self._check_space(wanted.size_bytes, 0)

    def _check_space(self, announced_bytes: int, part_bytes: int) -> None:
        """Raise `ImageRefused` unless the rest of the image fits, as far as its size is known."""
        needed = max(announced_bytes, part_bytes)
        free = max(0, shutil.disk_usage(self._directory).free - KEPT_FREE_BYTES)
        if needed > free:
            raise ImageRefused(
                f"the pool has {format_size(free)} free for images, but this one needs {format_size(needed)}",
                hint=f"{format_size(KEPT_FREE_BYTES)} is reserved for the writes of guests",
            )


class _IncomingImage:
    """A file that is being received, with its running checksum."""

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
        """Raise `ImageRefused` if the size or the checksum differs from the announced one."""
        if wanted.size_bytes and wanted.size_bytes != self.size_bytes:
            raise ImageRefused(f"the image has {self.size_bytes} bytes instead of {wanted.size_bytes}")
        found = self._hash.hexdigest()
        if wanted.sha256 and wanted.sha256.lower() != found:
            raise ImageRefused(f"the image's SHA-256 is {found}, not {wanted.sha256.lower()}")


async def _part(reader: asyncio.StreamReader) -> bytes:
    """Read the next part of an image, which is empty at the end. Raises `EOFError`, `TimeoutError` and `ValueError`."""
    async with asyncio.timeout(_IDLE_S):
        length = int.from_bytes(await reader.readexactly(4))
        if length > PART_BYTES:
            raise ValueError(f"a part of {length} bytes exceeds the limit")
        return await reader.readexactly(length)


async def _respond(writer: asyncio.StreamWriter, answer: Answer) -> None:
    writer.write(msgspec.json.encode(answer) + b"\n")
    async with asyncio.timeout(_IDLE_S):
        await writer.drain()
