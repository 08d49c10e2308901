"""The client side of `protocol`, for the service layer and for storage servers that copy from each other."""

import asyncio
import bisect
import contextlib
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple, Self

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED_ADVICE
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, chunk_range, digest, intersection, joined, split_chunks
from plasmacloud.vmc.storage.shared.images import streams
from plasmacloud.vmc.storage.shared.images.pipeline import Piece
from plasmacloud.vmc.storage.shared.images.protocol import (
    Answer,
    Extent,
    ImageOutcomeUnknown,
    ImageRefused,
    ListExtents,
    Narrow,
    ReadDisk,
    ReadImage,
    ReadRange,
    ReadSnapshot,
    Request,
    ServerWithoutStore,
    read_line,
    refusal_from,
)
from plasmacloud.vmc.storage.shared.images.volume_io import split_extents

_CONNECT_S: Final = 5.0
_ANSWER_S: Final = 120.0
"""The response timeout. It is long because an import is acknowledged only once the image is on stable storage."""


class ImageEndpoint(NamedTuple):
    """The image endpoint of the storage server named ``server``. ``context`` is set if it uses TLS."""

    address: str
    context: ssl.SSLContext | None = None
    server: str = ""
    shared: bool = False
    answered: asyncio.Event | None = None
    """Set by each response on a connection to this endpoint."""


class ConnectionLost(ImageRefused):
    """A storage server cannot be reached, or has stopped responding."""


class Connection:
    """A connection to one server's image endpoint. Its methods raise `ImageRefused`."""

    def __init__(self, endpoint: ImageEndpoint) -> None:
        self._address, self._context, self._answered = endpoint.address, endpoint.context, endpoint.answered
        self._refusal: ImageRefused | None = None

    async def __aenter__(self) -> Self:
        host, port = parse_address(self._address)
        async with self._within(_CONNECT_S):
            self._reader, self._writer = await streams.connect(host, port, self._context)
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self.abort()

    def abort(self) -> None:
        """Close the connection, which fails the request in progress."""
        self._writer.transport.abort()

    async def ask(self, request: msgspec.Struct, each: Callable[[Answer], None] = lambda _: None) -> Answer:
        """Send a request, and return its last response. ``each`` is called with the ones before."""
        return await self.follow(await self.send(msgspec.json.encode(request) + b"\n"), each)

    async def ask_first(self, request: msgspec.Struct) -> Answer:
        """Send the first request, on a new connection if the server has closed this one because it was idle."""
        if self._reader.at_eof():
            self.abort()
            await self.__aenter__()
        return await self.ask(request)

    async def follow(self, answer: Answer, each: Callable[[Answer], None]) -> Answer:
        """Pass responses to ``each`` for as long as they announce another one, and return the last."""
        while answer.more:
            each(answer)
            answer = await self.send(b"")
        return answer

    async def send(self, message: bytes, data: bytes = b"") -> Answer:
        """Send a message followed by ``data``, and return the next response."""
        async with self._within(_ANSWER_S):
            if message:
                self._writer.write(message)
            await streams.write_bulk(self._writer, data)
            answer = await read_line(self._reader, Answer)
        assert isinstance(answer, Answer)
        if self._answered is not None:
            self._answered.set()
        if answer.outcome_unknown:
            raise ImageOutcomeUnknown(answer.problem, hint=answer.hint or None)
        if answer.problem:
            if answer.store_unavailable:
                self._refusal = ServerWithoutStore(answer.problem, hint=answer.hint or None)
            else:
                self._refusal = refusal_from(answer.kind, answer.problem, answer.hint)
            raise self._refusal
        return answer

    async def read(self, length: int) -> bytes:
        """Read exactly ``length`` bytes."""
        async with self._within(_ANSWER_S):
            return await self._reader.readexactly(length)

    async def exchange(self, frame: bytes, within_s: float) -> bytes:
        """Send a frame with its four-byte length, and return the frame that answers it."""
        async with self._within(within_s):
            self._writer.write(len(frame).to_bytes(4) + frame)
            return await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4)))

    @contextlib.asynccontextmanager
    async def _within(self, timeout_s: float) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except (OSError, EOFError, ValueError, RuntimeError) as error:  # uvloop raises the last on a closed transport.
            if self._refusal is not None:  # The server has disconnected after refusing another task's request.
                raise self._refusal from error
            reason = "no answer" if isinstance(error, TimeoutError) else getattr(error, "strerror", None) or str(error)
            hint = "check the connection to it"
            raise ConnectionLost(f"the pool's server at {self._address}: {reason}", hint=hint) from error


async def ask(endpoint: ImageEndpoint, request: Request) -> Answer:
    """Send one request to one server, and return its first response. Raises `ImageRefused`."""
    async with Connection(endpoint) as server:
        return await server.send(msgspec.json.encode(request) + b"\n")


async def commit(*requests: Awaitable[Answer]) -> Answer:
    """Await the requests that change an image on each server, and return the first response. Raises `ImageRefused`."""
    results = await asyncio.gather(*requests, return_exceptions=True)
    answers = [result for result in results if isinstance(result, Answer)]
    if len(answers) < len(results):
        raise failure_of_change(results)
    return answers[0]


def failure_of_change(results: Sequence[Answer | BaseException]) -> BaseException:
    """Return the error for a change that has failed on at least one server.

    One server is enough to change the pool's catalog, so the change counts as refused only if all have refused it.
    """
    error = next(result for result in results if isinstance(result, BaseException))
    may_have_changed = any(isinstance(result, Answer | ConnectionLost | ImageOutcomeUnknown) for result in results)
    if may_have_changed and isinstance(error, ImageRefused):
        return ImageOutcomeUnknown(str(error), hint="the change may have taken effect; see `plasma image list`")
    return error


class RemoteVolumes:
    """A `VolumeSource` on a storage server. Its methods raise `ImageRefused`, and may be called concurrently.

    For a VM's disk, ``checkpoint`` names its moment, and ``quiesced`` says that its file systems were frozen.
    """

    def __init__(self, connection: Connection, opened: Answer, *, quiesced: bool = False) -> None:
        self.sizes = opened.sizes
        self.incremental = frozenset(opened.tracked)
        self.checkpoint, self.quiesced = opened.checkpoint, quiesced
        self.bytes_read = 0
        self.damaged, self.verifies = frozenset(opened.damaged), opened.verifies
        self.unverified = opened.unverified
        self.skips_bad = False
        """Whether `read` and `read_many` return zeros for bad blocks, and note them in `bad_ranges`."""
        self.bad_ranges: dict[str, list[Extent]] = {}
        self._narrows, self._batches = opened.narrows, opened.batches
        self._listings: dict[tuple[str, bool], list[Extent]] = {}
        self._connection = connection
        self._lock = asyncio.Lock()

    def require_verified(self, volumes: Iterable[str], outcome: str) -> None:
        """Refuse a copy of these volumes that would get new checksums, and so would lose their unverified mark."""
        for volume in (each for each in volumes if each in self.unverified):
            raise ImageRefused(f"the disk {volume or ROOT_DISK} is unverified, so {outcome}", hint=UNVERIFIED_ADVICE)

    async def extents(self, volume: str, *, changed: bool = False, within: Extent | None = None) -> list[Extent]:
        """Return the sorted extents that have changed, or by default those that may contain anything but zeros."""
        if (extents := self._listings.get((volume, changed))) is None:
            extents = await self._list(ListExtents(volume=volume, changed=changed, within=within))
        if within is None:
            return extents
        if not self._batches:  # This server has listed the whole volume.
            self._listings[volume, changed] = extents
        first, stop = bisect.bisect_right(extents, within[0], key=sum), bisect.bisect_left(extents, (sum(within), 0))
        return list(intersection(extents[first:stop], [within]))

    async def bad_chunks(self, volume: str, within: Extent) -> list[Extent]:
        """Let a server that `verifies` read and repair a range, and return the chunks that stay bad."""
        return await self._list(ListExtents(volume=volume, within=within, bad=True))

    async def _list(self, request: ListExtents) -> list[Extent]:
        extents: list[Extent] = []
        async with self._lock:
            last = await self._connection.ask(request, lambda answer: extents.extend(answer.extents))
        return [*extents, *last.extents]

    async def read_many(self, volume: str, ranges: Sequence[Extent]) -> bytes:
        """Return the joined bytes of some ranges, which must not exceed `READ_BYTES` in all."""
        if not self._batches:
            return b"".join([await self.read(volume, *each) for each in ranges])
        return (await self._read(volume, ranges))[1]

    async def read_unknown(
        self, volume: str, ranges: Sequence[Extent], known: Sequence[bytes]
    ) -> tuple[Sequence[int], bytes]:
        """Like `read_many`, but the server may leave out ``known`` chunks. Their indexes are returned first."""
        if self.verifies and known:
            return await self._read(volume, ranges, known)
        return (), await self.read_many(volume, ranges)

    async def _read(
        self, volume: str, ranges: Sequence[Extent], known: Sequence[bytes] = ()
    ) -> tuple[Sequence[int], bytes]:
        (offset, length), further, total = ranges[0], (*ranges[1:],), sum(count for _, count in ranges)
        request = ReadRange(
            volume=volume, offset=offset, length=length, known=(*known,), further=further, skip_bad=self.skips_bad
        )
        async with self._lock:
            answer = await self._connection.ask(request)
            if answer.extents:
                self.bad_ranges[volume] = joined(sorted([*self.bad_ranges.get(volume, ()), *answer.extents]))
            total -= sum(chunk_range(index, total)[1] for index in answer.omitted)
            self.bytes_read += total
            return answer.omitted, await self._connection.read(total)

    async def read(self, volume: str, offset: int, length: int) -> bytes:
        """Read a range that lies within the volume."""
        return b"".join([(await self._read(volume, [each]))[1] for each in split_extents([(offset, length)])])

    async def read_pieces(self, volume: str, extents: Iterable[Extent]) -> AsyncGenerator[Piece, None]:
        """Yield the verified data of sorted extents. That of a disk in a built-in pool comes with its CRCs."""
        for offset, length in split_extents(joined(extents)):
            is_aligned = not offset % BLOCK_BYTES and (
                not length % BLOCK_BYTES or offset + length == self.sizes[volume]
            )
            request = ReadRange(volume=volume, offset=offset, length=length, with_crcs=self.verifies and is_aligned)
            async with self._lock:
                answer = await self._connection.ask(request)
                data = await self._connection.read(length)
            self.bytes_read += length
            yield Piece(volume, offset, data, answer.crcs)

    async def read_blocks(
        self, volume: str, offset: int, similar: bytes, *, with_crcs: bool = True
    ) -> tuple[bytes, bytes]:
        """Read at most `READ_BYTES` with their CRCs, and transfer only the chunks that differ from ``similar``."""
        chunks = split_chunks(memoryview(similar))
        known = await asyncio.to_thread(lambda: tuple(map(digest, chunks)))
        request = ReadRange(volume=volume, offset=offset, length=len(similar), known=known, with_crcs=with_crcs)
        async with self._lock:
            answer = await self._connection.ask(request)
            sent = [index for index in range(len(chunks)) if index not in answer.omitted]
            data = await self._connection.read(sum(len(chunks[index]) for index in sent))
        self.bytes_read += len(data)
        for index, chunk in zip(sent, split_chunks(memoryview(data)), strict=True):
            chunks[index] = chunk
        return b"".join(chunks) if answer.omitted else data, answer.crcs

    async def narrow(self, volume: str, start: int = 0, *, changed: bool = False, kept: Sequence[Extent] = ()) -> None:
        """Tell the server which data will not be read any more; see `Narrow`."""
        if self._narrows:
            async with self._lock:
                await self._connection.ask(Narrow(volume=volume, start=start, changed=changed, kept=(*kept,)))


@contextlib.asynccontextmanager
async def open_volumes(
    endpoint: ImageEndpoint, request: ReadImage | ReadSnapshot | ReadDisk
) -> AsyncIterator[RemoteVolumes]:
    """Open volumes on a server for reading. Raises `ImageRefused`."""
    async with Connection(endpoint) as connection:
        yield RemoteVolumes(connection, await connection.ask(request))
