"""Every form of a SigV4-signed PUT, and the tampered variants that an attacker on the network could make of each.

The module is pure except for reading the clock.
"""

import hashlib
from base64 import b64encode
from collections.abc import Iterator
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

from plasmacloud.base.checksum import crc32
from plasmacloud.common.s3_protocol.signing import ALGORITHM, UNSIGNED, Signer, canonical_request
from plasmacloud.lab.targets.data_services.clients import ACCESS_KEY, ObjectClient, signer_at

PATH: Final = quote("/lab/a b+c%2F//../é~*")
_CHUNKS: Final = (b"x" * 8192, b"y" * 8192, b"z")
BODY: Final = b"".join(_CHUNKS)
_SIGNED: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
_MISMATCH: Final = "SignatureDoesNotMatch"


class SignedForm(NamedTuple):
    """A test request. ``code`` is the expected S3 error code; if empty, the request must store `BODY` at `PATH`."""

    name: str
    code: str
    headers: dict[str, str]
    body: bytes = BODY
    target: str = PATH


def all_forms(client: ObjectClient) -> Iterator[SignedForm]:
    """Yield all valid and forged requests, signed for the client's node."""
    now, digest = signer_at(), hashlib.sha256(BODY).hexdigest()
    good = client.signed(now, "PUT", PATH, digest, {"x-amz-meta-a": "b  c"})
    yield SignedForm("header", "", good)
    yield SignedForm("header, path encoded otherwise", "", good, target=PATH.replace("%C3%A9~", "%c3%a9%7E"))
    yield SignedForm("unsigned payload", "", client.signed(now, "PUT", PATH, UNSIGNED))
    yield SignedForm("other body", "XAmzContentSHA256Mismatch", good, BODY[::-1])
    yield SignedForm("other header", _MISMATCH, good | {"x-amz-meta-a": "d"})
    yield SignedForm("payload made unsigned", _MISMATCH, good | {"x-amz-content-sha256": UNSIGNED})
    yield SignedForm("added header", "AccessDenied", good | {"x-amz-copy-source": "lab/x"})
    yield SignedForm("added parameter", _MISMATCH, good, target=f"{PATH}?tagging")
    yield SignedForm("signed for another key", _MISMATCH, client.signed(now, "PUT", "/lab/x", digest))
    yield SignedForm("signed for GET", _MISMATCH, client.signed(now, "GET", PATH, digest))
    yield SignedForm("not signed", "AccessDenied", {})
    for name, code, signer in (
        ("other secret", _MISMATCH, now._replace(secret="guessed")),
        ("replayed after 16 minutes", "RequestTimeTooSkewed", signer_at(-960)),
        ("key of yesterday", "AuthorizationHeaderMalformed", now._replace(scope=signer_at(-86_400).scope)),
        ("key of another service", "AuthorizationHeaderMalformed", now._replace(scope=now.scope.replace("s3", "iam"))),
    ):
        yield SignedForm(name, code, client.signed(signer, "PUT", PATH, digest))
    expired = _presigned(client, signer_at(-700))
    yield SignedForm("presigned", "", {}, target=_presigned(client, now))
    yield SignedForm("presigned, expired", "AccessDenied", {}, target=expired)
    yield SignedForm("presigned, prolonged", _MISMATCH, {}, target=expired.replace("Expires=600", "Expires=6000"))
    for payload in (_SIGNED, f"{_SIGNED}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"):
        yield from _streamed(client, now, payload)


def _presigned(client: ObjectClient, signer: Signer) -> str:
    given = {"Algorithm": ALGORITHM, "Credential": f"{ACCESS_KEY}/{signer.scope}", "Date": signer.timestamp}
    given |= {"Expires": "600", "SignedHeaders": "host"}
    target = f"{PATH}?{urlencode({f'X-Amz-{name}': value for name, value in given.items()})}"
    signature = signer.request(canonical_request("PUT", target, [("host", client.host)], UNSIGNED))
    return f"{target}&X-Amz-Signature={signature}"


def _streamed(client: ObjectClient, signer: Signer, payload: str) -> Iterator[SignedForm]:
    signed, trails = payload.startswith(_SIGNED), payload.endswith("TRAILER")
    more = {"content-encoding": "aws-chunked", "x-amz-decoded-content-length": str(len(BODY))}
    headers = client.signed(
        signer, "PUT", PATH, payload, more | ({"x-amz-trailer": "x-amz-checksum-crc32"} if trails else {})
    )
    signature, frames = headers["authorization"][-64:], []
    for chunk in (*_CHUNKS, b""):
        signature = signer.chunk(signature, hashlib.sha256(chunk).hexdigest())
        frames.append(
            b"%x%b\r\n%b" % (len(chunk), f";chunk-signature={signature}".encode() * signed, chunk and chunk + b"\r\n")
        )
    line = b"x-amz-checksum-crc32:" + b64encode(crc32(BODY).to_bytes(4))
    sealed = b"x-amz-trailer-signature:%b\r\n" % signer.trailer(signature, line + b"\n").encode()
    (first, second, third, last), end = frames, (line + b"\r\n" + sealed * signed) * trails + b"\r\n"
    whole, altered = b"".join(frames) + end, _MISMATCH if signed else "BadDigest"
    yield SignedForm(payload, "", headers, whole)
    yield SignedForm(f"{payload}, altered", altered, headers, whole.replace(b"yy", b"ww", 1))
    yield SignedForm(f"{payload}, re-ordered", altered, headers, second + first + third + last + end)
    yield SignedForm(f"{payload}, a chunk twice", altered, headers, first + first + third + last + end)
    yield SignedForm(f"{payload}, truncated", "IncompleteBody", headers, first + second + third)
    if trails:
        yield SignedForm(
            f"{payload}, no trailer", _MISMATCH if signed else "MalformedTrailerError", headers, b"".join(frames)
        )
