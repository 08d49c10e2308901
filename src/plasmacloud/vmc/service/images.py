"""The client for image operations. They go to all servers of a pool, since any of them may have to create disks."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple, Self

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.vmc.model.records import IMAGE_SERVERS, POOLS, ImageServer, PoolRecord, decode_record
from plasmacloud.vmc.storage.images.protocol import (
    GAVE_WAY,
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
    read_line,
)

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

_CONNECT_S: Final = 5.0
_KNOWN_S: Final = 5.0
_PAUSES_S: tuple[float, ...] = (0.3, 1.0, 3.0)
_LOOK_S: Final = 0.05
_ANSWER_S: Final = 120.0
"""The response timeout. It is long because an import is acknowledged only once the image is on stable storage."""


class ImageEndpoint(NamedTuple):
    """The image endpoint of a storage server. ``context`` is set if it uses TLS."""

    address: str
    context: ssl.SSLContext | None = None


async def image_servers(
    client: "Client", pool: str = "", tls: "TlsFiles | None" = None
) -> dict[str, list[ImageEndpoint]]:
    """Return the image endpoints by pool, using the client certificates in ``tls``. Raises `ImageRefused` if none."""
    found: dict[str, list[ImageEndpoint]] = {}
    for kv in await client.get(IMAGE_SERVERS + (f"{pool}/" if pool else ""), prefix=True):
        server = decode_record(kv.value, ImageServer)
        place = ImageEndpoint(server.address, _context(tls, server.address) if server.tls else None)
        found.setdefault(server.pool, []).append(place)
    if not found:
        raise ImageRefused(
            f"no server of the pool {pool!r} is online" if pool else "no pool is online", hint="see `plasma pool list`"
        )
    return found


def _context(tls: "TlsFiles | None", address: str) -> ssl.SSLContext:
    if tls is None:
        raise ImageRefused(f"the pool's server at {address} requires TLS", hint="pass --cacert, --cert and --key")
    from plasmacloud.base.tls import ClientTls

    return ClientTls(tls, protocols=()).context


async def ask(place: ImageEndpoint, request: Request) -> Answer:
    """Send one request to one server. Raises `ImageRefused`."""
    async with _Connection(place) as server:
        return await server.say(msgspec.json.encode(request) + b"\n")


async def list_everywhere(places: list[ImageEndpoint]) -> Mapping[str, tuple[ImageInfo, ...]]:
    """Return the images on each server, by address."""
    answers = await asyncio.gather(*(ask(place, ListImages()) for place in places))
    return {place.address: answer.images for place, answer in zip(places, answers, strict=True)}


async def delete_everywhere(places: list[ImageEndpoint], name: str) -> None:
    """Delete an image from all servers that have it. Raises `ImageRefused` if none does."""
    there = await list_everywhere(places)
    having = [place for place in places if name in {image.name for image in there[place.address]}]
    await asyncio.gather(*(ask(place, DeleteImage(name=name)) for place in having or places))


async def import_everywhere(
    places: list[ImageEndpoint], request: ImportImage, data: AsyncIterator[bytes], progress: Callable[[int], None]
) -> ImageInfo:
    """Upload an image to all servers, calling ``progress`` with the bytes sent so far. Raises `ImageRefused`."""
    async with contextlib.AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(_Connection(place)) for place in places]

        async def say(message: bytes) -> Answer:
            return (await asyncio.gather(*(server.say(message) for server in servers)))[0]

        await say(msgspec.json.encode(request) + b"\n")
        arrived = 0
        async for part in _in_parts(data):
            await say(len(part).to_bytes(4) + part)
            arrived += len(part)
            progress(arrived)
        (image,) = (await say((0).to_bytes(4))).images
        return image


async def receive_disk(places: list[ImageEndpoint], disk: str, file: BinaryIO) -> None:
    """Download a disk as qcow2 from the server responsible for it. Raises `ImageRefused`, or `OSError` for the file.

    No server sends a disk while its replicas are changing roles, so the request is retried a few times.
    """
    for pause_s in _PAUSES_S:
        try:
            return await _receive_disk(places, disk, file)
        except ImageRefused as error:
            # with several servers, one may have just died
            if str(error) not in (NOT_HERE, GAVE_WAY) and len(places) < 2:
                raise
        await asyncio.sleep(pause_s)
    return await _receive_disk(places, disk, file)


async def _receive_disk(places: list[ImageEndpoint], disk: str, file: BinaryIO) -> None:
    refusal = ImageRefused(NOT_HERE)
    for place in places:
        try:
            async with _Connection(place) as server:
                answer = await server.say(msgspec.json.encode(SendDisk(disk=disk)) + b"\n")
                while not answer.images:
                    answer = await server.say(b"")
                file.truncate(file.seek(0))
                while left := answer.images[0].file_bytes - file.tell():
                    file.write(await server.read(min(left, PART_BYTES)))
                return
        except ImageRefused as error:
            refusal = refusal if str(error) == NOT_HERE else error
    raise refusal


async def until_known(client: "Client", pool: str, name: str) -> None:
    """Wait until the pool's record lists a newly imported image, so that VMs can be launched from it."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_KNOWN_S):
            while True:
                record = (await client.get(POOLS + pool)).first
                known = None if record is None else decode_record(record.value, PoolRecord)
                if known is None or (name in known.images and name not in known.unbootable):
                    return
                await asyncio.sleep(_LOOK_S)


async def _in_parts(data: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Regroup a byte stream into chunks of the maximum message size."""
    waiting = bytearray()
    async for each in data:
        waiting += each
        while len(waiting) >= PART_BYTES:
            yield bytes(waiting[:PART_BYTES])
            del waiting[:PART_BYTES]
    if waiting:
        yield bytes(waiting)


class _Connection:
    """A connection to one server's image endpoint."""

    def __init__(self, place: ImageEndpoint) -> None:
        self._address, self._context = place

    async def __aenter__(self) -> Self:
        host, port = parse_address(self._address)
        try:
            async with asyncio.timeout(_CONNECT_S):
                self._reader, self._writer = await asyncio.open_connection(
                    host, port, limit=LINE_BYTES, ssl=self._context
                )
        except OSError as error:
            raise self._lost(error) from error
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._writer.transport.abort()

    async def say(self, message: bytes) -> Answer:
        """Send a message and return the response. Raises `ImageRefused`."""
        try:
            async with asyncio.timeout(_ANSWER_S):
                self._writer.write(message)
                answer = await read_line(self._reader, Answer)
        except (OSError, EOFError, ValueError) as error:
            raise self._lost(error) from error
        assert isinstance(answer, Answer)
        if answer.problem:
            raise ImageRefused(answer.problem, hint=answer.hint or None)
        return answer

    async def read(self, length: int) -> bytes:
        """Read exactly ``length`` bytes. Raises `ImageRefused`."""
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._reader.readexactly(length)
        except (OSError, EOFError) as error:
            raise self._lost(error) from error

    def _lost(self, error: Exception) -> ImageRefused:
        why = "no answer" if isinstance(error, TimeoutError) else getattr(error, "strerror", None) or str(error)
        return ImageRefused(f"the pool's server at {self._address}: {why}", hint="check the connection to it")
