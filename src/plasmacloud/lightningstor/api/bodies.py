"""The body of a request, whichever way it is signed and framed. It does not come to its end unless all of it is
right."""

import asyncio
import hashlib
import re
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable
from typing import Final, TypeVar

from aiohttp import web
from aiohttp.http import HttpProcessingError

from plasmacloud.lightningstor.api.checksums import HEADER, RunningChecksum, algorithm_of
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.rules.values import integer
from plasmacloud.rpc.bulk import Bytes
from plasmacloud.s3.signing import UNSIGNED, same

T = TypeVar("T")
MOST_BYTES: Final = 5 << 30
IDLE_S: Final = 30.0
_SIGNED: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
_STREAMING: Final = (_SIGNED, f"{_SIGNED}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
_SHA256: Final = re.compile(r"[0-9a-fA-F]{64}")
_CHUNK: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;chunk-signature=([0-9a-f]{64}))?\r\n")
_UNVERIFIED_BYTES: Final = 1 << 20
_TRAILER_LINES: Final = 8


class Digests:
    """Sums up bytes on their way, and compares that with what ``headers`` have promised by then."""

    def __init__(self, algorithm: str, headers: dict[str, str], most_bytes: int = MOST_BYTES) -> None:
        self.checksum = RunningChecksum(algorithm)
        self.md5 = hashlib.md5(usedforsecurity=False)
        self._headers = headers
        self._most_bytes = most_bytes
        self._promised_md5 = _read_md5(headers["content-md5"]) if "content-md5" in headers else None

    async def of(self, data: AsyncIterator[Bytes]) -> AsyncIterator[Bytes]:
        """The same bytes."""
        size = 0
        async for piece in data:
            if (size := size + len(piece)) > self._most_bytes:
                raise _too_large(self._most_bytes)
            self.md5.update(piece)
            self.checksum.update(piece)
            yield piece
        if self._promised_md5 not in (None, self.md5.digest()):
            raise S3Error("BadDigest", "the body does not have its Content-MD5")
        if self._headers.get(HEADER + self.checksum.algorithm.lower()) not in (None, self.checksum.text()):
            raise S3Error("BadDigest", f"the body does not have its {self.checksum.algorithm}")


async def payload(request: S3Request, most_bytes: int = MOST_BYTES) -> AsyncIterator[bytes]:
    """Without framing. A trailer becomes a header of the request."""
    headers = request.headers
    promise = headers.get("x-amz-content-sha256", UNSIGNED)
    if promise in _STREAMING:
        name = "x-amz-decoded-content-length"
        length = integer(headers[name], name) if name in headers else None
        pieces, sha256 = _chunks(request, promise), None
    elif promise.startswith("STREAMING-"):
        raise not_implemented(promise)
    elif promise == UNSIGNED or _SHA256.fullmatch(promise):
        length = request.http.content_length
        pieces, sha256 = _plain(request), None if promise == UNSIGNED else hashlib.sha256()
        if headers.get("x-amz-decoded-content-length", str(length)) != str(length) or "x-amz-trailer" in headers:
            raise S3Error("InvalidRequest", "a body in chunks needs x-amz-content-sha256: STREAMING-...")
    else:
        raise S3Error("InvalidArgument", f"x-amz-content-sha256 must be a SHA-256, {UNSIGNED} or STREAMING-...")
    if (length or 0) > most_bytes:
        raise _too_large(most_bytes)
    ask_for_body(request)
    size = 0
    async for piece in pieces:
        size += len(piece)
        if sha256 is not None:
            sha256.update(piece)
        yield piece
    if length not in (None, size):
        raise S3Error("IncompleteBody", f"the body has {size} bytes, not {length}")
    if sha256 is not None and sha256.hexdigest() != promise.lower():
        raise S3Error("XAmzContentSHA256Mismatch", "the body is not the one that was signed")


async def read_document(request: S3Request, most_bytes: int = 64 << 10, *, own_checksum: bool = True) -> bytes:
    """All of a small body. Without ``own_checksum`` that in the headers is of something else."""
    digests = Digests(algorithm_of(request.headers) if own_checksum else "", request.headers, most_bytes)
    body = bytearray()
    async for piece in digests.of(payload(request, most_bytes)):
        body += piece
    return bytes(body)


async def read_unverified(request: S3Request) -> bytes:
    """A body that has to be known before its sender is."""
    length = request.http.content_length or 0
    if length > _UNVERIFIED_BYTES or "transfer-encoding" in request.headers:
        raise S3Error("InvalidRequest", f"beyond 1 MiB a body needs the header x-amz-content-sha256, be it {UNSIGNED}")
    ask_for_body(request)
    return await from_client(request.http.content.readexactly(length)) if length else b""


def ask_for_body(request: S3Request) -> None:
    """If the client waits for that."""
    transport = request.http.transport
    if request.waits_to_send and transport is not None and not transport.is_closing():
        transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.waits_to_send = False


async def from_client(reading: Awaitable[T]) -> T:
    """With a deadline, and with S3's errors."""
    try:
        async with asyncio.timeout(IDLE_S):
            return await reading
    except TimeoutError:
        raise S3Error("RequestTimeout", f"nothing has come for {IDLE_S:.0f} s") from None
    except (OSError, EOFError, ValueError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
        raise _broken() from None


async def _plain(request: S3Request) -> AsyncIterator[bytes]:
    if request.early_body:
        yield request.early_body
    stream = request.http.content
    while not stream.at_eof():
        is_here = stream.is_eof() and stream.exception() is None
        yield stream.read_nowait() if is_here else await from_client(stream.readany())


async def _chunks(request: S3Request, promise: str) -> AsyncIterator[bytes]:
    """Each signature covers the one before it, so no chunk can be left out, repeated or moved."""
    stream, signer, previous = request.http.content, None, ""
    if promise.startswith(_SIGNED):
        if request.signed is None:
            raise S3Error("InvalidRequest", "signed chunks need a signed request")
        signer, previous = request.signed
    while True:
        if (line := _CHUNK.fullmatch(await from_client(stream.readline()))) is None:
            raise _broken()
        left = size = int(line[1], 16)
        sha256 = hashlib.sha256()
        while left:
            if not (piece := await from_client(stream.read(min(left, 1 << 19)))):
                raise _broken()
            left -= len(piece)
            if signer is not None:
                sha256.update(piece)
            yield piece
        if signer is not None:
            previous = _compare(signer.chunk(previous, sha256.hexdigest()), (line[2] or b"").decode())
        if not size:
            break
        if await from_client(stream.readexactly(2)) != b"\r\n":
            raise _broken()
    trailers = await _trailers(request)
    signature = trailers.pop("x-amz-trailer-signature", "")
    if signer is not None and (trailers or promise != _SIGNED):
        _compare(signer.trailer(previous, "".join(f"{n}:{v}\n" for n, v in trailers.items()).encode()), signature)
    announced = request.headers.get("x-amz-trailer", "").lower()
    if ",".join(trailers) != announced or any(not n.startswith(HEADER) or n in request.headers for n in trailers):
        raise S3Error("MalformedTrailerError", "the trailer is not the checksum that x-amz-trailer has announced")
    request.headers.update(trailers)


async def _trailers(request: S3Request) -> dict[str, str]:
    found: dict[str, str] = {}
    for _ in range(_TRAILER_LINES):
        if not (line := await from_client(request.http.content.readline())):
            return found
        if line.strip():
            name, _, value = line.decode("latin-1").partition(":")
            found[name.strip().lower()] = value.strip()
    raise _broken()


def _compare(expected: str, given: str) -> str:
    if not same(expected, given):
        raise S3Error("SignatureDoesNotMatch", "a chunk of the body is not the one that was signed for its place")
    return expected


def _read_md5(text: str) -> bytes:
    try:
        digest = b64decode(text, validate=True)
    except ValueError:
        digest = b""
    if len(digest) != 16:
        raise S3Error("InvalidDigest", "Content-MD5 must be 16 bytes in base64")
    return digest


def _broken() -> S3Error:
    return S3Error("IncompleteBody", "the body ends too early, or is not framed as it says")


def _too_large(most_bytes: int) -> S3Error:
    return S3Error("EntityTooLarge", f"this body may have {most_bytes} bytes")
