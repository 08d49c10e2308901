"""The encoding of native histograms. They are stored as the message of Prometheus remote write, without timestamps."""

import functools
import math
import struct
from itertools import accumulate, pairwise
from typing import Any, Final

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.histogram import CUSTOM, SCHEMAS, Buckets, Histogram
from plasmacloud.flaredb.storage.samples import STALE

MAX_BUCKETS: Final = 4096
_GAUGE: Final = 3
_FINEST_SCHEMA: Final = 52
_MAX_BYTES: Final = 32 * MAX_BUCKETS
_MESSAGES: Final = {
    "Span": "sint32 offset, uint32 length",
    "Histogram": "uint64 count_int, double count_float, double sum, sint32 schema, double zero_threshold, "
    "uint64 zero_count_int, double zero_count_float, *Span negative_spans, *sint64 negative_deltas, "
    "*double negative_counts, *Span positive_spans, *sint64 positive_deltas, *double positive_counts, "
    "int32 reset_hint, int64 timestamp, *double custom_values",
}
"""The fields of each message, numbered from 1. A star marks a repeated field."""


@functools.cache
def _message_class() -> Any:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file, pool = descriptor_pb2.FileDescriptorProto(name="histogram"), descriptor_pool.DescriptorPool()
    for name, fields in _MESSAGES.items():
        message: Any = file.message_type.add(name=name)
        for number, (kind, field) in enumerate(map(str.split, fields.split(",")), 1):
            one = kind.lstrip("*")
            typed: dict[str, Any] = (
                {"type": "TYPE_MESSAGE", "type_name": one} if one in _MESSAGES else {"type": f"TYPE_{one.upper()}"}
            )
            typed |= {"options": {"packed": True}} if one != kind and one not in _MESSAGES else {}
            message.field.add(name=field, number=number, label=3 if one != kind else 1, **typed)
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Histogram"))


def accept_histogram(sent: bytes) -> tuple[int, bytes | float]:
    """Validate a sender's message. Return its timestamp, and its stored form or the stale marker."""
    from google.protobuf.message import DecodeError

    if len(sent) > _MAX_BYTES:
        raise BadData(f"a native histogram exceeds {_MAX_BYTES} bytes")
    try:
        message = _message_class().FromString(sent)
    except DecodeError:
        raise BadData("a native histogram is not a valid protobuf message") from None
    at_ms = message.timestamp
    if math.isnan(message.sum) and struct.pack("d", message.sum) == struct.pack("d", STALE):
        return at_ms, STALE
    if problem := _problem(message):
        raise BadData(f"a native histogram {problem}")
    if message.schema > SCHEMAS[-1]:
        return at_ms, encode_histogram(_histogram(message).reduced(SCHEMAS[-1]))
    message.ClearField("timestamp")
    message.DiscardUnknownFields()
    return at_ms, message.SerializeToString()


def decode_histogram(stored: bytes) -> Histogram:
    """Decode a histogram that was validated before it was stored."""
    return _histogram(_message_class().FromString(stored))


def encode_histogram(histogram: Histogram) -> bytes:
    """Return the stored form of a histogram. It has integer counts where they are exact."""
    counts = [histogram.observed, histogram.zero_count, *histogram.positive.values(), *histogram.negative.values()]
    whole = all(0 <= each < 2**53 and each == int(each) for each in counts) and sum(counts[1:]) == counts[0]
    fields: dict[str, Any] = {"sum": histogram.total, "schema": histogram.schema, "custom_values": histogram.bounds}
    fields |= {"zero_threshold": histogram.zero_threshold, "reset_hint": _GAUGE * histogram.gauge}
    for name, count in (("count", histogram.observed), ("zero_count", histogram.zero_count)):
        fields |= {f"{name}_int": int(count)} if whole else {f"{name}_float": count}
    for side, buckets in (("positive", histogram.positive), ("negative", histogram.negative)):
        spans, end = list[dict[str, int]](), 0
        for at in sorted(buckets):
            if not spans or at != end:
                spans.append({"offset": at - end, "length": 0})
            spans[-1]["length"], end = spans[-1]["length"] + 1, at + 1
        counts = [buckets[at] for at in sorted(buckets)]
        fields[f"{side}_spans"] = spans
        fields |= (
            {f"{side}_deltas": [int(b - a) for a, b in pairwise([0, *counts])]} if whole else {f"{side}_counts": counts}
        )
    return bytes(_message_class()(**fields).SerializeToString())


def _counts(message: Any, side: str) -> list[float]:
    return [*getattr(message, f"{side}_counts")] or [*accumulate(getattr(message, f"{side}_deltas"))]


def _buckets(message: Any, side: str) -> Buckets:
    indexes, at = list[int](), 0
    for span in getattr(message, f"{side}_spans"):
        indexes += range(at + span.offset, at := at + span.offset + span.length)
    return (
        {at: float(count) for at, count in zip(indexes, _counts(message, side), strict=True) if count}
        if indexes
        else {}
    )


def _histogram(message: Any) -> Histogram:
    return Histogram(
        message.schema,
        message.count_float or float(message.count_int),
        message.sum,
        _buckets(message, "positive"),
        _buckets(message, "negative"),
        message.zero_threshold,
        message.zero_count_float or float(message.zero_count_int),
        tuple(message.custom_values),
        message.reset_hint == _GAUGE,
    )


def _problem(message: Any) -> str:
    """Return what makes a histogram invalid, by the rules of Prometheus, or an empty string."""
    counts, bounds = list[float](), [*message.custom_values]
    for side in ("positive", "negative"):
        spans, own = getattr(message, f"{side}_spans"), _counts(message, side)
        if sum(span.length for span in spans) != len(own) or any(span.offset < 0 for span in spans[1:]):
            return "has spans that do not match its buckets"
        if sum(abs(span.offset) + span.length for span in spans) >= 2**31:
            return "has a bucket index that is out of range"
        counts += own
    if len(counts) > MAX_BUCKETS:
        return f"has more than {MAX_BUCKETS} buckets"
    if min([*counts, message.count_float, message.zero_count_float]) < 0 or not message.zero_threshold >= 0:
        return "has a negative count or zero threshold"
    if message.HasField("count_int"):
        extra = message.count_int - message.zero_count_int - sum(counts)
        if extra < 0 or (extra and not math.isnan(message.sum)):
            return "has a count that is not the sum of its buckets"
    if message.schema != CUSTOM:
        valid = SCHEMAS[0] <= message.schema <= _FINEST_SCHEMA and not bounds
        return "" if valid else f"has the unknown schema {message.schema}, or custom bounds with an exponential schema"
    if message.negative_spans or message.zero_threshold or message.zero_count_int or message.zero_count_float:
        return "with custom bounds has negative buckets or a zero bucket"
    if not all(lower < upper for lower, upper in pairwise([*bounds, math.inf])):
        return "has custom bounds that do not ascend"
    inside = all(0 <= at <= len(bounds) for at in _buckets(message, "positive"))
    return "" if inside else "has more buckets than custom bounds"
