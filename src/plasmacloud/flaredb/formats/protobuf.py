"""Pure-Python codecs for Prometheus remote write and remote read, for rare requests and as a reference.

The fast remote write decoder is `remote_write`.
"""

import functools
import struct
from collections.abc import Iterable, Iterator
from typing import Any, Final

import cramjam
import numpy as np

from plasmacloud.base.errors import reported_as
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import LabelMatcher
from plasmacloud.flaredb.storage.samples import SeriesSet, is_reference, referenced

MAX_BYTES: Final = 32 << 20
_OPS: Final = ("=", "!=", "=~", "!~")


def unsnap(body: bytes) -> memoryview:
    """Decompress a Snappy block after checking its declared size."""
    with reported_as(BadData, "the body is not valid snappy", cramjam.DecompressionError):
        if (size := cramjam.snappy.decompress_raw_len(body)) > MAX_BYTES:
            raise BadData(f"the decompressed request exceeds {MAX_BYTES} bytes")
        plain = np.empty(size, np.uint8).data
        return plain[: cramjam.snappy.decompress_raw_into(body, plain)]


def snap(data: bytes) -> bytes:
    return bytes(cramjam.snappy.compress_raw(data))


def read_fields(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the tag (field number and wire type) and value (an int64 or bytes) of each field."""
    at = 0
    while at < len(data):
        tag, at = _read_varint(data, at)
        if tag < 8 or tag & 7 not in (0, 1, 2, 5):
            raise BadData("the body is not a valid protobuf message")
        value, at = _read_varint(data, at) if tag & 7 in (0, 2) else (8 if tag & 7 == 1 else 4, at)
        if tag & 7 == 0:
            yield tag, value
        elif 0 <= value <= len(data) - at:
            yield tag, data[at : (at := at + value)]
        else:
            raise BadData("the protobuf message is truncated")


def read_queries(data: bytes) -> Iterator[tuple[list[LabelMatcher], int, int]]:
    """Yield the matchers, start and end of each query in a ReadRequest."""
    for query in (value for tag, value in read_fields(data) if tag == 0x0A):
        given = [dict(read_fields(value)) for tag, value in read_fields(query) if tag == 0x1A]
        try:
            matchers = [
                LabelMatcher(m.get(0x12, b"").decode(), _OPS[m.get(8, 0)], m.get(0x1A, b"").decode()) for m in given
            ]
        except (ValueError, IndexError):
            raise BadData("the read request has an invalid label matcher") from None
        times = dict(read_fields(query))
        yield matchers, times.get(8, 0), times.get(0x10, 0)


def write_queries(selectors: Iterable[Iterable[LabelMatcher]], start: int, end: int) -> bytes:
    """Encode a ReadRequest with one query for each selector."""

    def encode(matcher: LabelMatcher) -> bytes:
        texts = nested(2, matcher.name.encode()) + nested(3, matcher.value.encode())
        return nested(3, b"\x08%c%b" % (_OPS.index(matcher.op), texts))

    times = b"\x08%b\x10%b" % (_varint(start), _varint(end))
    return b"".join(nested(1, times + b"".join(map(encode, selector))) for selector in selectors)


def write_series(found: SeriesSet) -> bytes:
    """Encode series as a WriteRequest, which is also a valid QueryResult."""
    pieces = []
    for key, times, values in found.each():
        labels = [*map(_label, key.split(b"\xfd")[1:])]
        if found.histograms and (marked := is_reference(values)).any():
            points = zip(times[marked].tolist(), referenced(values[marked]).tolist(), strict=True)
            labels += [nested(4, b"%b\x78%b" % (found.histograms[each], _varint(at_ms))) for at_ms, each in points]
            times, values = times[~marked], values[~marked]
        samples = zip(times.tolist(), values.view("i8").tolist(), strict=True)
        encoded = [nested(2, struct.pack("<BqB", 9, bits, 0x10) + _varint(at_ms)) for at_ms, bits in samples]
        pieces.append(nested(1, b"".join(labels + encoded)))
    return b"".join(pieces)


@functools.lru_cache(maxsize=8192)
def _label(pair: bytes) -> bytes:
    name, _, value = pair.partition(b"\xff")
    return nested(1, nested(1, name) + nested(2, value))


def nested(number: int, data: bytes) -> bytes:
    """Encode a length-delimited field (bytes or a nested message)."""
    return b"%c%b%b" % (number << 3 | 2, _varint(len(data)), data)


def _varint(number: int) -> bytes:
    data = bytearray()
    while number > 0x7F:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    data.append(number)
    return bytes(data)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = 0
    for count, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return (value + 2**63) % 2**64 - 2**63, at + count + 1
    raise BadData("the protobuf message is truncated")
