"""Parsing of request heads and encoding of response heads.

Anything that a proxy in front might frame differently is rejected (RFC 9112, sections 5 and 6.3).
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
    """The request head is malformed."""


class HeadTooLarge(HeadError):
    """The request head has too many bytes or headers."""


class RequestHead(NamedTuple):
    """A parsed request head. ``target`` is raw, ``headers`` has lower-case names, and ``length`` is None if chunked."""

    method: str
    target: str
    headers: dict[str, str]
    length: int | None
    keep_alive: bool


def parse_head(data: bytes) -> RequestHead:
    """Parse a request head, given without its final CR LF CR LF. Raises `HeadError`."""
    first, *lines = data.decode(errors="surrogateescape").split("\r\n")
    if (request := _REQUEST_LINE.fullmatch(first)) is None:
        raise HeadError("the request line must be METHOD /PATH HTTP/1.1")
    if len(data) - len(data.translate(None, _CONTROLS)) != 2 * len(lines):
        raise HeadError("the request head has a control character")
    if len(lines) > _MOST_HEADERS:
        raise HeadTooLarge(f"the request has more than {_MOST_HEADERS} headers")
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        name, value = _field_name(name if colon else ""), value.strip(" \t")
        if not value.isascii():
            value = _field_text(value)
        headers[name] = f"{headers[name]},{value}" if name in headers else value
    method, target, minor = request.groups()
    if minor == "1" and "," in headers.get("host", ","):
        raise HeadError("exactly one Host header is required")
    keep_alive = minor == "1" and "close" not in headers.get("connection", "").lower()
    return RequestHead(method, target, headers, _body_length(headers, may_chunk=minor == "1"), keep_alive)


def encode_head(status: int, headers: dict[str, str]) -> bytes:
    """Encode a response head with its final empty line. Raises `ValueError` if a header contains a line break."""
    text = "\r\n".join([_STATUS_LINES[status], *map(": ".join, headers.items()), "\r\n"])
    if not text.count("\n") == text.count("\r") == len(headers) + 2:
        raise ValueError("a header has a line break")
    return text.encode(errors="replace")


def by_names(function: Callable[..., T]) -> Callable[..., T]:
    """Cache a function of the header names alone, which are the same in most requests of a client."""
    return functools.lru_cache(maxsize=32)(function)


@functools.lru_cache(maxsize=1024)
def http_date(second: int) -> str:
    """Format a Unix time as an HTTP date."""
    return format_date_time(second)


@functools.lru_cache(maxsize=1024)
def _field_name(name: str) -> str:
    if not _TOKEN.fullmatch(name):
        raise HeadError("a header must be NAME: VALUE")
    return name.lower()


def _field_text(value: str) -> str:
    """Decode a header value as UTF-8, or else Latin-1: Python clients send Latin-1 but sign the text as UTF-8."""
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
