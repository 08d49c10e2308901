"""Conversion between object metadata and HTTP request and response headers."""

import re
from typing import Final
from urllib.parse import parse_qsl, quote

from msgspec.structs import replace

from plasmacloud.lightningstor.api import sse
from plasmacloud.lightningstor.api.authorization import authorize
from plasmacloud.lightningstor.api.replicas import replicated_write
from plasmacloud.lightningstor.api.request import S3Request
from plasmacloud.lightningstor.errors import S3Error, not_implemented
from plasmacloud.lightningstor.http.message_head import by_names, http_date
from plasmacloud.lightningstor.records import STORAGE_CLASS, Bucket, Version, now_ms
from plasmacloud.lightningstor.rules import object_lock
from plasmacloud.lightningstor.rules.lifecycle import expiry
from plasmacloud.lightningstor.rules.values import check_tags, iso_time, read_time
from plasmacloud.lightningstor.sites.precedence import MARK

KEPT: Final = (
    "content-type",
    "content-encoding",
    "content-language",
    "content-disposition",
    "cache-control",
    "expires",
)
_META: Final = "x-amz-meta-"
_LOCK: Final = "x-amz-object-lock-"
_MOST_BYTES: Final = 8 << 10
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONTROL: Final = re.compile("[\x00-\x08\x0a-\x1f\x7f]")
_MISSING: Final = (
    "x-amz-website-redirect-location",
    "x-amz-write-offset-bytes",
    "x-amz-if-match-initiated-time",
    "x-amz-mfa",
    "x-amz-rename-source",
    "x-minio-force-",
)
_ONLY: Final = {
    STORAGE_CLASS: ("STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR"),
}
"""The storage classes that are readable at once. They are labels: all get the same redundancy."""


def refuse_missing(headers: dict[str, str]) -> None:
    """Reject headers that ask for unsupported features."""
    for name in _doubtful(*headers):
        if name not in _ONLY:
            raise not_implemented(name)
        if (value := headers[name]) and value not in _ONLY[name]:
            raise not_implemented(f"{name}: {value}, only {', '.join(_ONLY[name])}")


@by_names
def _doubtful(*names: str) -> list[str]:
    return [name for name in names if name.startswith(_MISSING) or name in _ONLY]


@by_names
def _kept(*names: str) -> list[str]:
    return [name for name in names if name in KEPT or name.startswith(_META)]


@by_names
def _has_tags_or_lock(*names: str) -> bool:
    return any(name.startswith((_LOCK, "x-amz-tagging")) for name in names)


def check_header(name: str, value: str) -> str:
    """Validate a header that came from a query or a form, and return its value."""
    if not _TOKEN.fullmatch(name) or _CONTROL.search(value):
        raise S3Error("InvalidArgument", f"invalid name or value for header {name!r}")
    return value


def draft_of(request: S3Request) -> Version:
    """Return a draft version with the request's metadata, tags, encryption and object lock settings."""
    headers = request.headers
    kept = {name: check_header(name, headers[name]) for name in _kept(*headers)}
    if (encoding := kept.pop("content-encoding", None)) and (
        encodings := [each for each in encoding.split(",") if each.strip() not in ("", "aws-chunked")]
    ):
        kept["content-encoding"] = ",".join(encodings).strip()
    if sum(len(name) + len(value.encode()) for name, value in kept.items()) > _MOST_BYTES:
        raise S3Error("MetadataTooLarge", f"metadata exceeds {_MOST_BYTES} bytes")
    if (storage_class := headers.get(STORAGE_CLASS, "STANDARD")) not in ("", "STANDARD"):
        kept[STORAGE_CLASS] = storage_class
    if (write := replicated_write(headers)) is not None:
        kept[MARK] = str(write.mark)
    if not _has_tags_or_lock(*headers):
        return Version(headers=kept, sealed_key=sse.new_sealed_key(request))
    mode, until, hold = (headers.get(_LOCK + name, "") for name in ("mode", "retain-until-date", "legal-hold"))
    tagging = headers.get("x-amz-tagging", "")
    for given, action in ((tagging, "Tagging"), (mode, "Retention"), (hold, "LegalHold")):
        if given:
            authorize(request, f"PutObject{action}", request.bucket, request.key)
    if mode or until or hold:
        object_lock.require_lock(request.bucket)
        if mode not in (object_lock.MODES if until else ("",)) or hold not in ("", "ON", "OFF"):
            raise S3Error("InvalidArgument", "retention needs a mode and a date; legal hold must be ON or OFF")
    tags = check_tags(parse_qsl(tagging, keep_blank_values=True)) if tagging else {}
    return Version(
        headers=kept,
        tags=tags,
        lock_mode=mode,
        locked_until_ms=future_ms(until),
        legal_hold=hold,
        sealed_key=sse.new_sealed_key(request),
    )


def future_ms(until: str) -> int:
    """Parse a retain-until date, which must be in the future, into milliseconds. Return 0 if it is empty."""
    until_ms = read_time(until, "the retain-until date") if until else 0
    if until and until_ms <= now_ms():
        raise S3Error("InvalidArgument", "the retain-until date must be in the future")
    return until_ms


def with_default_retention(bucket: Bucket, draft: Version) -> Version:
    """Apply the bucket's default retention, counted from now, unless the draft has its own."""
    if draft.lock_mode or object_lock.SETTING not in bucket.settings:
        return draft
    mode, period_ms = object_lock.read_default_retention(bucket.settings[object_lock.SETTING])
    return replace(draft, lock_mode=mode, locked_until_ms=now_ms() + period_ms) if mode else draft


def version_headers(bucket: Bucket, version: Version) -> dict[str, str]:
    """Return the version ID and delete marker headers, where they apply."""
    headers = {"x-amz-version-id": version.id} if bucket.versioning else {}
    return headers | ({"x-amz-delete-marker": "true"} if version.marker else {})


def written_headers(request: S3Request, version: Version) -> dict[str, str]:
    """Return the ETag, version, encryption and expiration headers that write and read responses share."""
    headers = {"ETag": f'"{version.etag}"'} | ({} if version.null else {"x-amz-version-id": version.id})
    if version.sealed_key:
        headers |= sse.response_headers(request, version)
    if not version.replaced_ms and (due := expiry(request.bucket, request.key, version)):
        headers["x-amz-expiration"] = f'expiry-date="{http_date(due[0] // 1000)}", rule-id="{quote(due[1])}"'
    return headers


def read_headers(request: S3Request, version: Version) -> dict[str, str]:
    """Return the headers of a GetObject or HeadObject response."""
    headers = {"content-type": "binary/octet-stream", **version.headers, **written_headers(request, version)}
    headers |= version_headers(request.bucket, version)
    headers |= {"Last-Modified": http_date(version.modified_ms // 1000), "Accept-Ranges": "bytes"}
    if version.tags:
        headers["x-amz-tagging-count"] = str(len(version.tags))
    if version.lock_mode:
        headers |= {f"{_LOCK}mode": version.lock_mode, f"{_LOCK}retain-until-date": iso_time(version.locked_until_ms)}
    if version.legal_hold:
        headers[f"{_LOCK}legal-hold"] = version.legal_hold
    for name in KEPT if request.query else ():
        if (value := request.query.get(f"response-{name}")) is not None:
            if request.caller is None:
                raise S3Error("InvalidRequest", "only a signed request may override response headers")
            headers[name] = check_header(name, value)
    return headers
