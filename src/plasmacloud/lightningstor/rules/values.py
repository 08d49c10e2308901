"""What several documents and headers have in common."""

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


def read_xml(text: bytes | str, *roots: str) -> Element:
    """A document with one of these roots."""
    try:
        root = parse(text.encode() if isinstance(text, str) else text)
    except ValueError as error:
        raise malformed(str(error)) from None
    if root.tag not in roots:
        raise malformed(f"it must be a {roots[0]}")
    return root


def malformed(why: str) -> S3Error:
    """Of a document."""
    return S3Error("MalformedXML", f"the document cannot be used: {why}")


def integer(text: str, what: str, least: int = 0, most: int = 2**63, code: str = "InvalidArgument") -> int:
    """In decimal digits."""
    if not _INTEGER.fullmatch(text.strip()) or not least <= int(text) <= most:
        raise S3Error(code, f"{what} must be a whole number from {least} to {most}")
    return int(text)


def read_time(text: str, what: str) -> int:
    """Milliseconds, from ISO 8601."""
    try:
        moment = datetime.fromisoformat(text.strip())
        return min(_LAST_MS, int(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000))
    except (ValueError, OverflowError):
        raise S3Error("InvalidArgument", f"{what} must be a time such as 2030-01-31T00:00:00Z") from None


def iso_time(at_ms: int) -> str:
    """As documents have it."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03d}Z"


def is_like(text: str, pattern: str) -> bool:
    """With ``*`` and ``?``; without backtracking."""
    return fnmatch.fnmatchcase(text, pattern.replace("[", "[[]"))


def check_tags(pairs: Iterable[tuple[str, str]], most: int = 10) -> dict[str, str]:
    """Within S3's limits."""
    tags: dict[str, str] = {}
    for key, value in pairs:
        if not 0 < len(key) <= 128 or len(value) > 256 or key in tags or len(tags) == most:
            raise S3Error("InvalidTag", f"up to {most} tags, with different keys of 128 characters and values of 256")
        tags[key] = value
    return dict(sorted(tags.items()))


def tags_in(element: Element, most: int = 10) -> dict[str, str]:
    """All below it."""
    return check_tags(((tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in element.iter("Tag")), most)
