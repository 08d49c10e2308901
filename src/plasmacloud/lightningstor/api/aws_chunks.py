"""Decoding of ``aws-chunked`` bodies. Signatures are chained, so no chunk can be dropped, repeated or moved."""

import hashlib
import re
from collections.abc import AsyncIterator
from typing import Final

from plasmacloud.common.s3_protocol.signing import same
from plasmacloud.lightningstor.api.checksums import HEADER
from plasmacloud.lightningstor.api.client_errors import broken_body, from_client
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error

_SIGNED: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
STREAMING: Final = (_SIGNED, f"{_SIGNED}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
_CHUNK: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;chunk-signature=([0-9a-f]{64}))?\r\n")
_TRAILER_LINES: Final = 8


async def decode_chunks(request: S3Request, promise: str, length: int | None) -> AsyncIterator[bytes]:
    """Yield the decoded body. ``promise`` is one of `STREAMING`; ``length`` is the declared total, if any."""
    stream, signer, previous = request.http.body, None, ""
    total = 0
    if promise.startswith(_SIGNED):
        if request.signed is None:
            raise S3Error("InvalidRequest", "signed chunks need a signed request")
        signer, previous = request.signed
    request.http.ask_for_body()
    while True:
        if (line := _CHUNK.fullmatch(await from_client(stream.readline()))) is None:
            raise broken_body()
        left = size = int(line[1], 16)
        total, sha256 = total + size, hashlib.sha256()
        if length is not None and total > length:
            raise S3Error("IncompleteBody", f"the body has more than {length} bytes")
        while left:
            if not (piece := await from_client(stream.read(min(left, 1 << 19)))):
                raise broken_body()
            left -= len(piece)
            if signer is not None:
                sha256.update(piece)
            yield piece
        if signer is not None:
            previous = _compare(signer.chunk(previous, sha256.hexdigest()), (line[2] or b"").decode())
        if not size:
            break
        if await from_client(stream.readexactly(2)) != b"\r\n":
            raise broken_body()
    trailers = await _trailers(request)
    signature = trailers.pop("x-amz-trailer-signature", "")
    if signer is not None and (trailers or promise != _SIGNED):
        _compare(signer.trailer(previous, "".join(f"{n}:{v}\n" for n, v in trailers.items()).encode()), signature)
    announced = request.headers.get("x-amz-trailer", "").lower()
    if ",".join(trailers) != announced or any(not n.startswith(HEADER) or n in request.headers for n in trailers):
        raise S3Error("MalformedTrailerError", "the trailer is not the checksum that x-amz-trailer has announced")
    request.headers.update(trailers)
    if length not in (None, total):
        raise S3Error("IncompleteBody", f"the body has {total} bytes, not {length}")


async def _trailers(request: S3Request) -> dict[str, str]:
    found: dict[str, str] = {}
    for _ in range(_TRAILER_LINES):
        if not (line := await from_client(request.http.body.readline())):
            return found
        if line.strip():
            name, _, value = line.decode("latin-1").partition(":")
            found[name.strip().lower()] = value.strip()
    raise broken_body()


def _compare(expected: str, given: str) -> str:
    if not same(expected, given):
        raise S3Error("SignatureDoesNotMatch", "the signature of a body chunk does not match")
    return expected
