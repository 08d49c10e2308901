"""Parsers for values that several S3 documents and headers share."""

import fnmatch
import re
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final
from xml.etree.ElementTree import Element

from plasmacloud.common.s3_protocol.documents import parse
from plasmacloud.lightningstor.errors import S3Error

DAY_MS: Final = 86_400_000
_INTEGER: Final = re.compile(r"-?[0-9]{1,19}")
_LAST_MS: Final = 253_402_300_799_999
_MOST_MARKUP: Final = 200_000
"""Enough for the completion of an upload with 10,000 parts."""


def read_xml(text: bytes | str, *roots: str) -> Element:
    """Parse an XML document whose root must be one of ``roots``."""
    data = text.encode() if isinstance(text, str) else text
    if data.count(b"<") + data.count(b"=") > _MOST_MARKUP:
        raise malformed(f"it has more than {_MOST_MARKUP} tags and attributes")
    try:
        root = parse(data)
    except ValueError as error:
        raise malformed(str(error)) from None
    if root.tag not in roots:
        raise malformed(f"the root element must be {roots[0]}")
    return root


def malformed(why: str) -> S3Error:
    return S3Error("MalformedXML", f"invalid XML document: {why}")


def integer(text: str, what: str, least: int = 0, most: int = 2**63, code: str = "InvalidArgument") -> int:
    """Parse a decimal integer from ``least`` to ``most``, or raise the S3 error ``code``."""
    if not _INTEGER.fullmatch(text.strip()) or not least <= int(text) <= most:
        raise S3Error(code, f"{what} must be a whole number from {least} to {most}")
    return int(text)


def read_time(text: str, what: str) -> int:
    """Parse an ISO 8601 time into Unix milliseconds."""
    try:
        moment = datetime.fromisoformat(text.strip())
        return min(_LAST_MS, int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))
    except (ValueError, OverflowError):
        raise S3Error("InvalidArgument", f"{what} must be a time such as 2030-01-31T00:00:00Z") from None


def iso_time(at_ms: int) -> str:
    """Format Unix milliseconds as ISO 8601 in UTC."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03d}Z"


def is_like(text: str, pattern: str) -> bool:
    """Match text against a pattern with the wildcards ``*`` and ``?``, without backtracking."""
    return fnmatch.fnmatchcase(text, pattern.replace("[", "[[]"))


def check_tags(pairs: Iterable[tuple[str, str]], most: int = 10) -> dict[str, str]:
    """Check tags against S3's limits, and return them sorted by key."""
    tags: dict[str, str] = {}
    for key, value in pairs:
        if not 0 < len(key) <= 128 or len(value) > 256 or key in tags or len(tags) == most:
            raise S3Error("InvalidTag", f"at most {most} tags; unique keys up to 128 characters, values up to 256")
        tags[key] = value
    return dict(sorted(tags.items()))


def tags_in(element: Element, most: int = 10) -> dict[str, str]:
    """Return the validated tags under an element."""
    return check_tags(((tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in element.iter("Tag")), most)
