"""The routes of the bucket browser. Keys travel in the query, where nothing normalises them.

An object's content is untrusted, so it leaves the console only as a download that a browser neither renders nor sniffs.
"""

import re
import time
from collections.abc import AsyncIterator
from typing import Annotated, Final
from urllib.parse import quote, unquote, unquote_plus

import msgspec
from litestar import Response, delete, get, post, put
from litestar.datastructures import Cookie
from litestar.params import PathParameter, QueryParameter
from litestar.response import Stream

from plasmacloud.base.problems import CONFLICT, INVALID, Problem
from plasmacloud.base.validation import pattern
from plasmacloud.common.audit.requests import describe
from plasmacloud.common.http_api.guard import caller_of, lists
from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.documents import parse
from plasmacloud.console.server.responses import AnyRequest
from plasmacloud.console.server.viewers.object_store import LONGEST_S, NEEDS_KEY, ObjectStore, attachment, presign

KEY_COOKIE: Final = "plasma-s3-key"
_PAGE_KEYS: Final = 1000
_SHORTEST_S: Final = 900
_MEDIA_TYPE: Final = re.compile(r"[\w.+-]+/[\w.+-]+", re.ASCII)
_INERT: Final = {
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}

_Bucket = Annotated[
    str, PathParameter(pattern=pattern(r"^[a-z0-9][a-z0-9.-]*$", "lower-case letters, digits, dots and hyphens"))
]
_Key = Annotated[str, QueryParameter(min_length=1, max_length=1024)]


class BucketEntry(msgspec.Struct, frozen=True):
    """A bucket or an object, or without ``modified`` a folder."""

    name: str
    modified: str = ""
    size: int | None = None


class BucketListing(msgspec.Struct, frozen=True):
    """One page of entries. ``next`` is the value of ``after`` for the following page, if there is one."""

    entries: list[BucketEntry]
    next: str = ""


class S3AccessKey(msgspec.Struct, frozen=True):
    """An access key, which a console without IAM asks for."""

    access_key: Annotated[
        str, msgspec.Meta(pattern=pattern(r"^[!-~]{0,128}\Z", "up to 128 ASCII characters without spaces"))
    ]
    secret_key: Annotated[str, msgspec.Meta(max_length=256)]


@get("/buckets", opt=lists("s3.read"))
async def list_buckets(request: AnyRequest, objects: ObjectStore) -> BucketListing:
    """List the buckets that the user can see."""
    async with objects.connect(await _account(request, objects)) as s3:
        found = parse(await s3.ask("GET", S3Path(""))).iterfind("Buckets/Bucket")
    return BucketListing([BucketEntry(each.findtext("Name", ""), each.findtext("CreationDate", "")) for each in found])


@put("/buckets/{bucket:str}", status_code=204, opt=lists("s3.admin"))
async def create_bucket(request: AnyRequest, objects: ObjectStore, bucket: _Bucket) -> None:
    """Create a bucket in the project that LightningStor chooses for the user."""
    _audit_as(request, f"s3.admin create bucket {bucket}")
    async with objects.connect(await _account(request, objects)) as s3:
        own = parse(await s3.ask("GET", S3Path(""), b"", None, prefix=bucket)).iterfind("Buckets/Bucket/Name")
        if bucket in (each.text for each in own):  # S3 would report success.
            raise Problem(CONFLICT, f"the bucket {bucket} already exists")
        await s3.ask("PUT", S3Path(bucket))


@delete("/buckets/{bucket:str}", opt=lists("s3.admin"))
async def delete_bucket(request: AnyRequest, objects: ObjectStore, bucket: _Bucket) -> None:
    """Delete a bucket, unless it has objects or old versions."""
    _audit_as(request, f"s3.admin delete bucket {bucket}")
    async with objects.connect(await _account(request, objects)) as s3:
        await s3.ask("DELETE", S3Path(bucket))


@get("/buckets/{bucket:str}", opt=lists("s3.read"))
async def list_objects(
    request: AnyRequest, objects: ObjectStore, bucket: _Bucket, prefix: str = "", after: str = ""
) -> BucketListing:
    """List the folders and objects directly below a prefix."""
    query = {"list-type": "2", "prefix": prefix, "delimiter": "/", "encoding-type": "url", "max-keys": str(_PAGE_KEYS)}
    query |= {"continuation-token": after} if after else {}
    async with objects.connect(await _account(request, objects)) as s3:
        page = parse(await s3.ask("GET", S3Path(bucket), b"", None, **query))
    entries = [BucketEntry(unquote_plus(each.text or "")) for each in page.iterfind("CommonPrefixes/Prefix")]
    for each in page.iterfind("Contents"):
        key, size = unquote_plus(each.findtext("Key", "")), int(each.findtext("Size", "0"))
        entries.append(BucketEntry(key, each.findtext("LastModified", ""), size))
    return BucketListing(entries, page.findtext("NextContinuationToken", ""))


@get("/buckets/{bucket:str}/object", opt=lists("s3.read"))
async def download_object(request: AnyRequest, objects: ObjectStore, bucket: _Bucket, key: _Key) -> Stream:
    """Stream an object as an attachment."""
    account = await _account(request, objects)
    headers = {**_INERT, "Content-Disposition": attachment(key)}

    async def content() -> AsyncIterator[bytes]:
        async with objects.connect(account) as s3, s3.open("GET", S3Path(bucket, key)) as answer:
            headers["Content-Length"] = answer.headers["Content-Length"]
            yield b""
            async for piece in answer.content.iter_any():
                yield piece

    pieces = content()
    await anext(pieces)  # A refusal is raised here, before the response begins.
    return Stream(pieces, media_type="application/octet-stream", headers=headers)


@put("/buckets/{bucket:str}/object", status_code=204, opt=lists("s3.write"), request_max_body_size=None)
async def upload_object(request: AnyRequest, objects: ObjectStore, bucket: _Bucket, key: _Key) -> None:
    """Store the request's body as an object. An upload that breaks off stores nothing."""
    _audit_as(request, f"s3.write {S3Path(bucket, key)}")
    if request.content_length is None:
        raise Problem(INVALID, "an upload needs a Content-Length header")
    kind = request.headers.get("content-type", "")
    headers = {"content-type": kind} if _MEDIA_TYPE.fullmatch(kind) else {}
    async with objects.connect(await _account(request, objects, LONGEST_S)) as s3:
        await s3.upload(S3Path(bucket, key), _body(request), request.content_length, headers)


@delete("/buckets/{bucket:str}/object", opt=lists("s3.write"))
async def delete_object(request: AnyRequest, objects: ObjectStore, bucket: _Bucket, key: _Key) -> None:
    """Delete an object, or an empty folder. A bucket with versioning keeps the object as an old version."""
    _audit_as(request, f"s3.write delete {S3Path(bucket, key)}")
    async with objects.connect(await _account(request, objects)) as s3:
        if key.endswith("/"):
            query = {"list-type": "2", "prefix": key, "start-after": key, "max-keys": "1", "encoding-type": "url"}
            if parse(await s3.ask("GET", S3Path(bucket), b"", None, **query)).find("Contents") is not None:
                raise Problem(CONFLICT, "the folder is not empty", hint="delete its objects first")
        await s3.ask("DELETE", S3Path(bucket, key))


@post("/buckets/{bucket:str}/link", status_code=200, opt=lists("s3.read"))
async def create_link(
    request: AnyRequest,
    objects: ObjectStore,
    bucket: _Bucket,
    key: _Key,
    seconds: Annotated[int, QueryParameter(ge=1, le=LONGEST_S)] = 3600,
) -> dict[str, str]:
    """Return a presigned URL. It works for anybody, for as long as the user can read the object."""
    path = S3Path(bucket, key)
    _audit_as(request, f"presign {path} for {seconds} s")
    account = await _account(request, objects, max(seconds, _SHORTEST_S))
    async with objects.connect(account) as s3, s3.open("GET", path):
        pass  # A link that cannot work is refused here, with the reason.
    return {"url": presign(account, path, seconds, time.time())}


@post("/bucket-key", status_code=204, opt=lists("s3.read"))
async def use_access_key(request: AnyRequest, objects: ObjectStore, data: S3AccessKey) -> Response[None]:
    """Check an access key and keep it in a cookie until the browser is closed. An empty key removes the cookie."""
    if caller_of(request.scope) is not None:
        raise Problem(INVALID, "this console uses your IAM identity for buckets")
    cookie = Cookie(
        key=KEY_COOKIE,
        value=f"{quote(data.access_key, safe='')}:{quote(data.secret_key, safe='')}",
        path="/buckets",
        httponly=True,
        samesite="strict",
        secure=request.url.scheme == "https",
        max_age=None if data.access_key else 0,
    )
    if data.access_key:
        async with objects.connect(await objects.account_for_key(data.access_key, data.secret_key)) as s3:
            await s3.ask("GET", S3Path(""))
    return Response(None, status_code=204, cookies=[cookie])


BUCKET_ROUTES: Final = (
    *(list_buckets, create_bucket, delete_bucket, use_access_key),
    *(list_objects, download_object, upload_object, delete_object, create_link),
)


async def _account(request: AnyRequest, objects: ObjectStore, lasts_s: int = _SHORTEST_S) -> S3Account:
    if caller_of(request.scope) is not None:
        token = request.headers.get("authorization", "").partition(" ")[2].strip()
        return await objects.account_for_token(token, lasts_s)
    access_key, _, secret_key = map(unquote, request.cookies.get(KEY_COOKIE, "").partition(":"))
    if not access_key:
        raise Problem(NEEDS_KEY, "this console runs without IAM, so buckets need an access key")
    return await objects.account_for_key(access_key, secret_key)


async def _body(request: AnyRequest) -> AsyncIterator[bytes]:
    while True:
        message = await request.receive()
        if message["type"] != "http.request":
            raise Problem(INVALID, "the upload was cancelled")
        yield message.get("body", b"")
        if not message.get("more_body"):
            return


def _audit_as(request: AnyRequest, what: str) -> None:
    if (caller := caller_of(request.scope)) is not None:
        describe(caller.name, what)
