"""Request bodies in all signing and framing modes. Reading one fails before its end unless all of it is valid."""

import hashlib
import re
from base64 import b64decode
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.common.s3_protocol.signing import UNSIGNED
from plasmacloud.lightningstor.api.aws_chunks import STREAMING, decode_chunks
from plasmacloud.lightningstor.api.checksums import HEADER, RunningChecksum, algorithm_of
from plasmacloud.lightningstor.api.client_errors import from_client, from_unauthenticated
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.rules.values import integer
from plasmacloud.rpc.bulk import Bytes

MOST_BYTES: Final = 5 << 30
DECODED_LENGTH: Final = "x-amz-decoded-content-length"
_SHA256: Final = re.compile(r"[0-9a-fA-F]{64}")
_UNVERIFIED_BYTES: Final = 1 << 20


class Digests:
    """Computes a body's MD5 and checksum, and compares them with those in ``headers`` at the end."""

    def __init__(self, algorithm: str, headers: dict[str, str], most_bytes: int = MOST_BYTES) -> None:
        self.checksum = RunningChecksum(algorithm)
        self.md5 = hashlib.md5(usedforsecurity=False)
        self._headers = headers
        self.size, self._most_bytes = 0, most_bytes
        self._promised_md5 = _read_md5(headers["content-md5"]) if "content-md5" in headers else None

    def update(self, piece: Bytes) -> None:
        """Add the next piece, enforcing the size limit."""
        self.size += len(piece)
        if self.size > self._most_bytes:
            raise _too_large(self._most_bytes)
        self.md5.update(piece)
        self.checksum.update(piece)

    def verify(self) -> None:
        """Raise `S3Error` if the complete body does not match its declared digests."""
        if self._promised_md5 not in (None, self.md5.digest()):
            raise S3Error("BadDigest", "the body does not match its Content-MD5")
        algorithm = self.checksum.algorithm
        if algorithm and self._headers.get(HEADER + algorithm.lower()) not in (None, self.checksum.text()):
            raise S3Error("BadDigest", f"the body does not match its {algorithm}")


class _PlainPayload:
    """An unchunked body, verified against ``promise``: its SHA-256, or `UNSIGNED`."""

    def __init__(self, request: S3Request, promise: str) -> None:
        self._http, self._body = request.http, request.http.body
        self._early = request.early_body
        self._promise = promise
        self._sha256 = None if promise == UNSIGNED else hashlib.sha256()

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        piece, self._early = self._early, None
        if not piece and not self._body.at_eof():
            self._http.ask_for_body()
            piece = await from_client(self._body.read())
        if piece:
            if self._sha256 is not None:
                self._sha256.update(piece)
            return piece
        if self._sha256 is not None and self._sha256.hexdigest() != self._promise.lower():
            raise S3Error("XAmzContentSHA256Mismatch", "the body does not match its signed SHA-256")
        raise StopAsyncIteration


def payload(request: S3Request, most_bytes: int = MOST_BYTES) -> AsyncIterator[bytes]:
    """Return the decoded body. Its first read sends ``100 Continue``, and trailers join the request's headers."""
    headers, pieces = request.headers, None
    promise, decoded = headers.get("x-amz-content-sha256", UNSIGNED), headers.get(DECODED_LENGTH)
    if promise in STREAMING:
        length = None if decoded is None else integer(decoded, DECODED_LENGTH)
        pieces = decode_chunks(request, promise, length)
    elif promise.startswith("STREAMING-"):
        raise not_implemented(promise)
    elif promise == UNSIGNED or _SHA256.fullmatch(promise):
        length = request.http.length
        if (decoded is not None and decoded != str(length)) or "x-amz-trailer" in headers:
            raise S3Error("InvalidRequest", "a chunked body needs x-amz-content-sha256: STREAMING-...")
    else:
        raise S3Error("InvalidArgument", f"x-amz-content-sha256 must be a SHA-256, {UNSIGNED} or STREAMING-...")
    if (length or 0) > most_bytes:
        raise _too_large(most_bytes)
    return _PlainPayload(request, promise) if pieces is None else pieces


def declared_bytes(request: S3Request) -> int:
    """Return the size that the client has announced for a valid `payload`, or 0 if it has announced none."""
    if request.headers.get("x-amz-content-sha256") in STREAMING:
        return integer(request.headers.get(DECODED_LENGTH, "0"), DECODED_LENGTH)
    return request.http.length or 0


async def read_document(request: S3Request, most_bytes: int = 64 << 10, *, own_checksum: bool = True) -> bytes:
    """Read and verify a small body. Without ``own_checksum``, the checksum header describes something else."""
    digests = Digests(algorithm_of(request.headers) if own_checksum else "", request.headers, most_bytes)
    body = bytearray()
    async for piece in payload(request, most_bytes):
        digests.update(piece)
        body += piece
    digests.verify()
    return bytes(body)


async def read_unverified(request: S3Request) -> bytes:
    """Read a small body that is needed to verify the request's signature."""
    length = request.http.length or 0
    if length > _UNVERIFIED_BYTES or "transfer-encoding" in request.headers:
        raise S3Error("InvalidRequest", f"a body over 1 MiB needs x-amz-content-sha256, which may be {UNSIGNED}")
    request.http.ask_for_body()
    return await from_unauthenticated(request.http.body.readexactly(length)) if length else b""


def _read_md5(text: str) -> bytes:
    try:
        digest = b64decode(text, validate=True)
    except ValueError:
        digest = b""
    if len(digest) != 16:
        raise S3Error("InvalidDigest", "Content-MD5 must be 16 bytes in base64")
    return digest


def _too_large(most_bytes: int) -> S3Error:
    return S3Error("EntityTooLarge", f"the body exceeds the limit of {most_bytes} bytes")
