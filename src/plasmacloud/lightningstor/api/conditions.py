"""Conditional requests and byte ranges (RFC 9110, sections 13 and 14), with S3's error codes."""

import re
from collections.abc import Mapping
from email.utils import mktime_tz, parsedate_tz
from typing import Final, NamedTuple

from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.records import Version
from plasmacloud.lightningstor.rules.values import integer, read_time

_RANGE: Final = re.compile(r"bytes=([0-9]{0,20})-([0-9]{0,20})")


class DeleteConditions(NamedTuple):
    """The preconditions of a deletion, as the client sent them."""

    etags: str | None
    size: str | None
    modified: str | None

    def hold(self, version: Version) -> bool:
        if self.size is not None and integer(self.size, "the size") != version.size:
            return False
        if self.modified is not None:
            modified_s = _seconds(self.modified) or read_time(self.modified, "the modification time") // 1000
            if modified_s != version.modified_ms // 1000:
                return False
        return self.etags is None or matches(self.etags, version)


def failed() -> S3Error:
    """Return the 412 PreconditionFailed error."""
    return S3Error("PreconditionFailed", "the object does not meet the request's preconditions")


def is_modified(headers: Mapping[str, str], version: Version, prefix: str = "") -> bool:
    """Check a read's preconditions; return False for 304 Not Modified. ``prefix`` precedes the header names."""
    modified_s = version.modified_ms // 1000
    if f"{prefix}if-match" in headers:
        if not matches(headers[f"{prefix}if-match"], version):
            raise failed()
    elif (limit_s := _seconds(headers.get(f"{prefix}if-unmodified-since"))) is not None and modified_s > limit_s:
        raise failed()
    if f"{prefix}if-none-match" in headers:
        return not matches(headers[f"{prefix}if-none-match"].replace("W/", ""), version)
    since_s = _seconds(headers.get(f"{prefix}if-modified-since"))
    return since_s is None or modified_s > since_s


def check_write(headers: Mapping[str, str], head: Version | None) -> None:
    """Check the preconditions of a write that replaces ``head``."""
    if head is None or head.marker:
        if "if-match" in headers:
            raise S3Error("NoSuchKey", "there is no such object")
    elif not matches(headers.get("if-match", "*"), head) or matches(headers.get("if-none-match", ""), head):
        raise failed()


def matches(etags: str, version: Version) -> bool:
    """Return whether the version's ETag is in a comma-separated list, or the list has ``*``."""
    return any(each.strip(' "') in ("*", version.etag) for each in etags.split(","))


def requested_range(headers: Mapping[str, str], version: Version) -> tuple[int, int] | None:
    """Return the requested range as [start, end), or None for the whole object, as for invalid or multiple ranges."""
    if "range" not in headers:
        return None
    found, size = _RANGE.fullmatch(headers["range"]), version.size
    if found is None or not (found[1] or found[2]) or (found[1] and found[2] and int(found[2]) < int(found[1])):
        return None
    known = headers.get("if-range", "*")
    if not matches(known, version) and _seconds(known) != version.modified_ms // 1000:
        return None
    start = int(found[1]) if found[1] else max(0, size - int(found[2]))
    if start >= size:
        raise S3Error("InvalidRange", f"the object has {size} bytes", {"Content-Range": f"bytes */{size}"})
    return start, min(size, int(found[2]) + 1) if found[1] and found[2] else size


def copied_range(text: str | None, size: int) -> tuple[int, int]:
    """Parse ``x-amz-copy-source-range`` strictly into [start, end)."""
    if text is None:
        return 0, size
    found = _RANGE.fullmatch(text)
    if found is None or not (found[1] and found[2]) or int(found[2]) < int(found[1]):
        raise S3Error("InvalidArgument", "x-amz-copy-source-range must be bytes=FIRST-LAST")
    if int(found[2]) >= size:
        raise S3Error("InvalidRange", f"the source has {size} bytes")
    return int(found[1]), int(found[2]) + 1


def _seconds(date: str | None) -> int | None:
    try:
        return None if date is None or (parsed := parsedate_tz(date)) is None else mktime_tz(parsed)
    except (ValueError, OverflowError):
        return None
