"""The head of a request from its bytes, and that of an answer into them. Pure.

Whatever a proxy in front might frame differently is refused (RFC 9112, sections 5 and 6.3).
"""

import functools
import re
from collections.abc import Callable
from http import HTTPStatus
from typing import Final, NamedTuple, TypeVar
from wsgiref.handlers import format_date_time

T = TypeVar("T")
MOST_HEAD_BYTES: Final = 128 << 10
_MOST_HEADERS: Final = 256
_CONTROLS: Final = bytes([*range(9), *range(10, 32), 127])
_REQUEST_LINE: Final = re.compile(r"([A-Z-]{1,20}) (?:https?://[^/? \t]+)?(/[^ \t]*) HTTP/1\.([01])")
_TOKEN: Final = re.compile(r"[\w!#$%&'*+.^`|~-]{1,256}", re.ASCII)
_STATUS_LINES: Final = {status.value: f"HTTP/1.1 {status.value} {status.phrase}" for status in HTTPStatus}


class HeadError(Exception):
    """This is no request."""


class HeadTooLarge(HeadError):
    """In bytes, or in headers."""


class RequestHead(NamedTuple):
    """``target``: as it was sent. ``headers``: by names in lower case. ``length`` None: the body comes in chunks."""

    method: str
    target: str
    headers: dict[str, str]
    length: int | None
    keep_alive: bool


def parse_head(data: bytes) -> RequestHead:
    """``data``: without the empty line, and the line break before that. Raises `HeadError`."""
    first, *lines = data.decode(errors="surrogateescape").split("\r\n")
    if (request := _REQUEST_LINE.fullmatch(first)) is None:
        raise HeadError("its first line must be METHOD /PATH HTTP/1.1")
    if len(data) - len(data.translate(None, _CONTROLS)) != 2 * len(lines):
        raise HeadError("it has a control character")
    if len(lines) > _MOST_HEADERS:
        raise HeadTooLarge(f"it may have {_MOST_HEADERS} headers")
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        name, value = _field_name(name if colon else ""), value.strip(" \t")
        if not value.isascii():
            value = _field_text(value)
        headers[name] = f"{headers[name]},{value}" if name in headers else value
    method, target, minor = request.groups()
    if minor == "1" and "," in headers.get("host", ","):
        raise HeadError("it must name one Host")
    keep_alive = minor == "1" and "close" not in headers.get("connection", "").lower()
    return RequestHead(method, target, headers, _body_length(headers, may_chunk=minor == "1"), keep_alive)


def encode_head(status: int, headers: dict[str, str]) -> bytes:
    """With the empty line. Raises `ValueError` if a header would break its line."""
    text = "\r\n".join([_STATUS_LINES[status], *map(": ".join, headers.items()), "\r\n"])
    if not text.count("\n") == text.count("\r") == len(headers) + 2:
        raise ValueError("a header has a line break")
    return text.encode(errors="replace")


def by_names(function: Callable[..., T]) -> Callable[..., T]:
    """For what depends on the names of the headers alone, which are the same in most requests of a client."""
    return functools.lru_cache(maxsize=32)(function)


@functools.lru_cache(maxsize=1024)
def http_date(second: int) -> str:
    """Of the Unix time."""
    return format_date_time(second)


@functools.lru_cache(maxsize=1024)
def _field_name(name: str) -> str:
    if not _TOKEN.fullmatch(name):
        raise HeadError("a header must be NAME: VALUE")
    return name.lower()


def _field_text(value: str) -> str:
    """Python's clients send Latin-1, and sign the same text as UTF-8."""
    raw = value.encode(errors="surrogateescape")
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw.decode("latin-1")


def _body_length(headers: dict[str, str], *, may_chunk: bool) -> int | None:
    if "transfer-encoding" in headers:
        if headers["transfer-encoding"].encode().lower() != b"chunked" or "content-length" in headers or not may_chunk:
            raise HeadError("the only Transfer-Encoding is chunked, in HTTP/1.1 and without Content-Length")
        return None
    length = headers.get("content-length", "0")
    if not (length.isascii() and length.isdigit() and len(length) < 20):
        raise HeadError("Content-Length must be one number")
    return int(length)
