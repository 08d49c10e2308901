"""Request authentication: parsing and verifying AWS signatures.

Signature Version 2 is accepted only for presigned URLs and forms, where boto3 uses it by default.
"""

import functools
import hashlib
import hmac
import re
import time
from base64 import b64encode
from collections.abc import Collection
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

from msgspec.structs import replace

from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.signing import ALGORITHM, TIME_FORMAT, UNSIGNED, Signer, canonical_request, same
from plasmacloud.identity.verifier import Suspended
from plasmacloud.lightningstor import sessions
from plasmacloud.lightningstor.api.bodies import read_unverified
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.message_head import by_names
from plasmacloud.lightningstor.records import decode_access_key
from plasmacloud.lightningstor.rules.values import integer

SKEW_S: Final = 900
_LONGEST_S: Final = 7 * 86_400
_HEADER: Final = re.compile(rf"{ALGORITHM} +Credential=([^,]+), *SignedHeaders=([^,]+), *Signature=(\S+)")
_CREDENTIAL: Final = re.compile(r"(.+)/([0-9]{8}/[^/]{0,64}/(?:s3|sts)/aws4_request)")
_TIMESTAMP: Final = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_PRESIGNED: Final = ("Algorithm", "Credential", "Date", "Expires", "SignedHeaders", "Signature")
_TOKEN: Final = "x-amz-security-token"
_PAYLOAD: Final = "x-amz-content-sha256"
_EMPTY_BODY_CHECKSUM: Final = "x-amz-checksum-crc32", "AAAAAA=="
"""By default, the JavaScript SDK adds this to every presigned upload, whatever its body will be."""


class SignatureClaim(NamedTuple):
    """The unverified signature fields of a request. ``scope`` is empty for Signature Version 2."""

    access_key: str
    signature: str
    scope: str = ""
    timestamp: str = ""
    names: str = ""
    presigned: bool = True
    token: str = ""


def read_claim(request: S3Request) -> SignatureClaim | None:
    """Parse a request's signature, or return None if it is anonymous. Rejects malformed and expired ones."""
    header, query = request.headers.get("authorization"), request.query
    in_query = "X-Amz-Algorithm" in query or "X-Amz-Signature" in query
    if (header is not None) + in_query + ("AWSAccessKeyId" in query) > 1:
        raise S3Error("InvalidArgument", "only one authentication mechanism is allowed")
    if header is not None:
        return _of_header(request, header)
    if in_query:
        return _of_query(query)
    if "AWSAccessKeyId" not in query:
        return None
    if integer(query.get("Expires", ""), "Expires", code="AccessDenied") < time.time():
        raise S3Error("AccessDenied", "Request has expired")
    return SignatureClaim(query["AWSAccessKeyId"], query.get("Signature", ""), token=query.get(_TOKEN, ""))


def stored_key_id(access_key: str, token: str) -> str:
    """Return the ID of the permanent access key that a request depends on."""
    session = sessions.read_session(access_key, token)
    return access_key if session is None else session.parent


def find_key(request: S3Request, access_key: str, token: str, record: bytes | None) -> AccessKey:
    """Return the key that must have signed the request. ``record`` is that of its `stored_key_id`, if there is one."""
    root, session = request.backend.root, sessions.read_session(access_key, token)
    request.session, request.by_root = session, False
    if session is not None and session.iam_user:
        identities = request.backend.identities
        user = identities.directory.users.get(session.iam_user)
        revoked = session.iam_token and session.iam_token not in identities.directory.api_tokens
        if user is None or user.epoch != session.iam_epoch or revoked or identities.has_ended(session.iam_login):
            raise S3Error("InvalidToken", "the session has been revoked")
        key = AccessKey(id="", secret="", user=user.name, iam_since_s=user.created_s)
    elif root is not None and root.id == (access_key if session is None else session.parent):
        key, request.by_root = root, True
    elif record is None:
        raise S3Error("InvalidAccessKeyId", "there is no such access key")
    else:
        key = decode_access_key(record)
        if key.services and "s3" not in key.services:
            raise S3Error("InvalidAccessKeyId", "this access key is not valid for S3")
    # The root key is in the server's configuration, which no restore changes. The key of a backup or restore was
    # written to the store by root, and ends with its lease.
    if not request.by_root and not key.for_backup:
        try:
            request.backend.identities.check_reviewed()
        except Suspended as suspended:
            raise S3Error("ServiceUnavailable", str(suspended)) from None
    if session is None:
        return key
    return replace(key, id=access_key, secret=sessions.secret_of(token, request.backend.secret, key.secret))


async def verify(request: S3Request, claim: SignatureClaim, key: AccessKey, subresources: Collection[str]) -> None:
    """Verify the signature and set the request's caller. ``subresources`` are the operation-selecting parameters."""
    query = request.query if claim.presigned else {}
    hoisted = {name.lower(): value for name, value in query.items() if name.lower().startswith("x-amz-")}
    if ("/sts/" in claim.scope) and request.bucket_name:
        raise S3Error("AuthorizationHeaderMalformed", "the credential is for STS, not for S3")
    if claim.scope:
        expected = await _version_4(request, claim, key)
    else:
        expected = sign_version_2(key, _text_of_version_2(request, hoisted, subresources))
    if not same(expected, claim.signature):
        why = "is the secret key right?"
        if request.early_body:
            why += f" With curl -T, add the header {_PAYLOAD}: {UNSIGNED}"
        raise S3Error("SignatureDoesNotMatch", f"the request's signature does not match: {why}")
    if claim.presigned:
        request.headers |= dict(each for each in hoisted.items() if each != _EMPTY_BODY_CHECKSUM)
    request.caller = key


def sign_version_2(key: AccessKey, text: str) -> str:
    """Return the Version 2 signature of ``text`` in base64."""
    return b64encode(hmac.digest(key.secret.encode(), text.encode(errors="surrogateescape"), "sha1")).decode()


def split_credential(credential: str, timestamp: str, code: str) -> tuple[str, str]:
    """Split a credential into access key and scope. Any region is accepted, since there is only one."""
    found = _CREDENTIAL.fullmatch(credential)
    if found is None or found[2][:8] != timestamp[:8]:
        raise S3Error(code, "the credential must be KEY/DATE/REGION/s3/aws4_request, with the date of the request")
    return found[1], found[2]


def _of_header(request: S3Request, header: str) -> SignatureClaim:
    found = _HEADER.fullmatch(header)
    if found is None:
        if header.startswith("AWS "):  # clients switch to Version 4 on exactly this text
            said = f"The authorization mechanism you have provided is not supported. Please use {ALGORITHM}."
            raise S3Error("InvalidRequest", said)
        raise S3Error("AuthorizationHeaderMalformed", f"expected {ALGORITHM} Credential=, SignedHeaders=, Signature=")
    timestamp = request.headers.get("x-amz-date") or _from_http_date(request.headers.get("date", ""))
    if abs(ahead_s := _seconds(timestamp, "AccessDenied") - time.time()) > SKEW_S:
        raise S3Error("RequestTimeTooSkewed", f"the request time differs from the server's by {ahead_s:+.0f} s")
    access_key, scope = split_credential(found[1], timestamp, "AuthorizationHeaderMalformed")
    return SignatureClaim(access_key, found[3], scope, timestamp, found[2], False, request.headers.get(_TOKEN, ""))


def _of_query(query: dict[str, str]) -> SignatureClaim:
    code, given = "AuthorizationQueryParametersError", [query.get(f"X-Amz-{name}", "") for name in _PRESIGNED]
    algorithm, credential, timestamp, expires, names, signature = given
    if algorithm != ALGORITHM or not all(given):
        raise S3Error(code, f"a presigned URL needs X-Amz-{', X-Amz-'.join(_PRESIGNED)}")
    age_s = time.time() - _seconds(timestamp, code)
    if not -SKEW_S <= age_s < integer(expires, "X-Amz-Expires", -_LONGEST_S, _LONGEST_S, code):
        raise S3Error("AccessDenied", "Request has expired" if age_s > 0 else "Request is not valid yet")
    access_key, scope = split_credential(credential, timestamp, code)
    return SignatureClaim(access_key, signature, scope, timestamp, names, token=query.get("X-Amz-Security-Token", ""))


async def _version_4(request: S3Request, claim: SignatureClaim, key: AccessKey) -> str:
    headers = request.headers
    names = _signed_names(claim.names, *headers)
    if claim.presigned and _PAYLOAD not in names:
        payload = request.query.get("X-Amz-Content-Sha256", UNSIGNED)
    elif _PAYLOAD in headers:
        payload = headers[_PAYLOAD]
    else:  # curl signs the body's hash without sending the header
        request.early_body = await read_unverified(request)
        payload = hashlib.sha256(request.early_body).hexdigest()
    signer = Signer(key.secret, claim.timestamp, claim.scope)
    request.signed = signer, claim.signature
    signed = [(name, headers.get(name, "")) for name in names]
    return signer.request(canonical_request(request.http.method, request.http.target, signed, payload))


@by_names
def _signed_names(signed: str, *sent: str) -> list[str]:
    names = signed.split(";")
    if unsigned := {"host", *(name for name in sent if name.startswith("x-amz-"))} - {*names, _PAYLOAD}:
        raise S3Error("AccessDenied", f"headers are not signed: {', '.join(sorted(unsigned))}")
    return names


def _text_of_version_2(request: S3Request, hoisted: dict[str, str], subresources: Collection[str]) -> str:
    headers, query = request.headers | hoisted, request.query
    lines = [request.http.method, headers.get("content-md5", ""), headers.get("content-type", ""), query["Expires"]]
    lines += [f"{name}:{headers[name]}" for name in sorted(headers) if name.startswith("x-amz-")]
    signed = {*subresources, "versionId", "partNumber"}
    names = sorted(name for name in query if name in signed or name.startswith("response-"))
    path = (request.host_bucket and f"/{request.host_bucket}") + request.http.target.partition("?")[0]
    parameters = "&".join(f"{name}={query[name]}" if query[name] else name for name in names)
    return "\n".join([*lines, f"{path}?{parameters}" if names else path])


@functools.lru_cache(maxsize=64)
def _seconds(timestamp: str, code: str) -> float:
    try:
        return datetime.fromisoformat(timestamp if _TIMESTAMP.fullmatch(timestamp) else "").timestamp()
    except ValueError:
        raise S3Error(code, "X-Amz-Date must be a time such as 20300131T235959Z") from None


def _from_http_date(text: str) -> str:
    try:
        return parsedate_to_datetime(text).strftime(TIME_FORMAT)
    except (ValueError, OverflowError):
        return text
