"""Browser form uploads (PostObject), whose fields are constrained by a signed policy."""

import re
import time
from base64 import b64decode
from collections.abc import AsyncIterator
from typing import Final, cast
from urllib.parse import quote, urlencode

import msgspec
from aiohttp import BodyPartReader, MultipartReader, StreamReader

from plasmacloud.common.s3_protocol.documents import fields
from plasmacloud.common.s3_protocol.signing import Signer, same
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import checksums
from plasmacloud.lightningstor.api.authentication import find_key, sign_version_2, split_credential, stored_key_id
from plasmacloud.lightningstor.api.authorization import authorize
from plasmacloud.lightningstor.api.bodies import MOST_BYTES, Digests
from plasmacloud.lightningstor.api.client_errors import from_client, from_unauthenticated
from plasmacloud.lightningstor.api.object_headers import check_header, draft_of, refuse_missing, written_headers
from plasmacloud.lightningstor.api.object_writes import store_object
from plasmacloud.lightningstor.api.request import S3Request, check_key
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.http.exchange import Response
from plasmacloud.lightningstor.rules.values import integer, read_time, read_xml, tags_in

_FIELDS_BYTES: Final = 20 << 10
_FREE: Final = re.compile("policy|signature|x-amz-signature|awsaccesskeyid|x-ignore-.*")
"""Fields that need no condition."""
_INVALID: Final = "InvalidPolicyDocument"


class _PostPolicy(msgspec.Struct):
    expiration: str
    conditions: list[dict[str, str] | tuple[str, str | int, str | int]]


async def post_object(request: S3Request) -> Response:
    """Handle PostObject, using the form's fields as request headers."""
    kind = request.headers.get("content-type", "")
    if kind.partition(";")[0].strip().lower() != "multipart/form-data" or request.caller is not None:
        raise S3Error("InvalidArgument", "a POST to a bucket must be multipart/form-data, signed in the form")
    request.http.ask_for_body()
    form, file = await from_unauthenticated(_read_fields(request))
    if not form.get("key"):
        raise S3Error("InvalidArgument", "the form has no key before its file")
    form["bucket"], request.key = request.bucket_name, check_key(form["key"])
    request.read_at_s = None  # the head that admission read is not this key's
    least, most = await _check_signed(request, form) if any(map(_FREE.fullmatch, form)) else (0, MOST_BYTES)
    tags = tags_in(read_xml(form["tagging"], "Tagging")) if "tagging" in form else {}
    sent = {name: request.headers.get(name, "") for name in ("referer", "user-agent")}
    request.headers = form | sent | {"x-amz-acl": form.get("acl", ""), "x-amz-tagging": urlencode(tags)}
    authorize(request, "PutObject", request.bucket, request.key)
    refuse_missing(request.headers)
    redirect = check_header("success_action_redirect", form.get("success_action_redirect", ""))
    digests = Digests(checksums.algorithm_of(form), form, most)
    version = await store_object(request, draft_of(request), digests, _contents(file, least), "Post")
    headers = written_headers(request, version) | {"Location": quote(f"/{request.bucket_name}/{request.key}")}
    if redirect:
        told = urlencode({"bucket": request.bucket_name, "key": request.key, "etag": headers["ETag"]})
        return request.reply(303, headers | {"Location": f"{redirect}{'&' if '?' in redirect else '?'}{told}"})
    if form.get("success_action_status") == "201":
        result = fields(Location=headers["Location"], Bucket=request.bucket_name, Key=request.key, ETag=headers["ETag"])
        return request.xml("PostResponse", result, status=201, headers=headers)
    return request.reply(200 if form.get("success_action_status") == "200" else 204, headers)


async def _read_fields(request: S3Request) -> tuple[dict[str, str], BodyPartReader]:
    reader = MultipartReader({"Content-Type": request.headers["content-type"]}, cast(StreamReader, request.http.body))
    form, left = dict[str, str](), _FIELDS_BYTES
    while isinstance(part := await reader.next(), BodyPartReader):
        name, value = (part.name or "").lower(), b""
        if name == "file":
            filename = re.split(r"[/\\]", (part.filename or "").encode(errors="replace").decode())[-1]
            return form | {"key": form.get("key", "").replace("${filename}", filename)}, part
        while not part.at_eof() and len(value) <= left:
            value += await part.read_chunk()
        if (left := left - len(name) - len(value) - 1) < 0:
            raise S3Error("MaxPostPreDataLengthExceededError", "the fields before the file exceed 20 KiB")
        form[name] = value.decode()
    raise S3Error("InvalidArgument", "the form has no file")


async def _contents(file: BodyPartReader, least: int) -> AsyncIterator[bytes]:
    while not file.at_eof():
        piece = await from_client(file.read_chunk(1 << 18))
        least -= len(piece)
        yield piece
    if least > 0:
        raise S3Error("EntityTooSmall", "the file is smaller than the policy allows")


async def _check_signed(request: S3Request, form: dict[str, str]) -> tuple[int, int]:
    """Verify the form's policy and set the request's caller. Return the minimum and maximum file size."""
    policy, signature = form.get("policy"), form.get("x-amz-signature") or form.get("signature")
    if not policy or not signature:
        raise S3Error("InvalidArgument", "the form needs both a policy and a signature")
    access_key, scope = form.get("awsaccesskeyid", ""), ""
    if "x-amz-signature" in form:
        credential = form.get("x-amz-credential", "")
        access_key, scope = split_credential(credential, form.get("x-amz-date", ""), "InvalidArgument")
    token = form.get("x-amz-security-token", "")
    record = records.ACCESS_KEYS + stored_key_id(access_key, token).encode()
    key = find_key(request, access_key, token, (await request.catalog.read(record)).values.get(record))
    if not same(Signer(key.secret, "", scope).sign(policy) if scope else sign_version_2(key, policy), signature):
        raise S3Error("SignatureDoesNotMatch", "the policy's signature does not match")
    request.caller = key
    try:
        return _apply(msgspec.json.decode(b64decode(policy), type=_PostPolicy), form)
    except (ValueError, msgspec.MsgspecError) as error:
        raise S3Error(_INVALID, f"invalid policy: {error}") from None


def _apply(policy: _PostPolicy, form: dict[str, str]) -> tuple[int, int]:
    if read_time(policy.expiration, "expiration") < time.time() * 1000:
        raise S3Error("AccessDenied", "the policy has expired")
    sizes, uncovered = (
        (0, MOST_BYTES),
        {name for name in form if not _FREE.fullmatch(name) and not name.startswith(checksums.HEADER)},
    )
    for condition in policy.conditions:
        if isinstance(condition, dict):
            ((field, wanted),) = condition.items()
            test = "eq"
        else:
            test, field, wanted = condition[0].lower(), str(condition[1]), str(condition[2])
        if test == "content-length-range":
            sizes = integer(field, test, code=_INVALID), min(MOST_BYTES, integer(wanted, test, code=_INVALID))
            continue
        if test not in ("eq", "starts-with"):
            raise ValueError(f"unknown condition {test}")
        name = field.removeprefix("$").lower()
        given = form.get(name, "")
        values = given.split(",") if name == "content-type" else [given]  # browsers go by the last of a list
        if not (given == wanted if test == "eq" else all(each.startswith(wanted) for each in values)):
            raise S3Error("AccessDenied", f"the policy does not allow this {name}")
        uncovered.discard(name)
    if uncovered:
        raise S3Error("AccessDenied", f"the policy has no condition for {', '.join(sorted(uncovered))}")
    return sizes
