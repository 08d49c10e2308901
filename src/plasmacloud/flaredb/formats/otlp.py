"""Conversion of OpenTelemetry metrics to Prometheus series: underscores, a unit suffix, ``_total`` for counters."""

import re
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final

import numpy as np
from google.protobuf import json_format, message
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as service
from opentelemetry.proto.metrics.v1 import metrics_pb2

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.histograms import accept_histogram, encode_histogram
from plasmacloud.flaredb.formats.protobuf import read_fields
from plasmacloud.flaredb.histogram import SCHEMAS, Histogram
from plasmacloud.flaredb.labels import NAME, check_key_size, make_key
from plasmacloud.flaredb.storage.samples import STALE

_UNITS: Final = {
    "d": "days",
    "h": "hours",
    "min": "minutes",
    "s": "seconds",
    "ms": "milliseconds",
    "us": "microseconds",
    "ns": "nanoseconds",
    "By": "bytes",
    "KiBy": "kibibytes",
    "MiBy": "mebibytes",
    "GiBy": "gibibytes",
    "1": "",
    "KBy": "kilobytes",
    "MBy": "megabytes",
    "GBy": "gigabytes",
    "m": "meters",
    "V": "volts",
    "A": "amperes",
    "J": "joules",
    "W": "watts",
    "g": "grams",
    "Cel": "celsius",
    "Hz": "hertz",
    "%": "percent",
}
_PER: Final = {"s": "second", "m": "minute", "h": "hour", "d": "day", "w": "week", "mo": "month", "y": "year"}
_MAX_DECODED_BYTES: Final = 256 << 20
_MAX_DEPTH: Final = 100
_MAX_ITEMS: Final = 1 << 16
_WORST_EXPANSION: Final = 100
"""An empty data point takes two bytes in a protobuf body, and up to 200 in memory."""
Sample = tuple[bytes, int, float | bytes]


def decoded_bytes(body: bytes, *, as_json: bool) -> int:
    """Estimate the memory that `OtlpExport` needs, without spending it. Raises `BadData` if that is too much."""
    if as_json:
        size = 256 * body.count(b"{") + 96 * body.count(b"[") + 64 * body.count(b",")
    elif (size := _WORST_EXPANSION * len(body)) > _MAX_DECODED_BYTES // 8:
        size = _message_bytes(memoryview(body), service.ExportMetricsServiceRequest.DESCRIPTOR, 0)
    if size > _MAX_DECODED_BYTES:
        raise BadData("the request has too many items: split it into smaller requests")
    return size


def _message_bytes(data: Any, descriptor: Any, depth: int) -> int:
    if depth > _MAX_DEPTH:
        raise BadData("the body is not valid OTLP: it is nested too deeply")
    size, fields = 2 * _WORST_EXPANSION if descriptor.name.endswith("DataPoint") else 72, descriptor.fields_by_number
    for tag, value in read_fields(data):
        field = fields.get(tag >> 3) if tag & 7 == 2 else None
        if field is None:
            size += 32
        elif field.message_type is not None:
            size += _message_bytes(value, field.message_type, depth + 1)
        else:  # A packed integer may take one byte here, and eight in an array that grows by doubling.
            size += len(value) * (32 if field.type == field.TYPE_UINT64 else 1)
        if size > _MAX_DECODED_BYTES:
            break
    return size


class OtlpExport:
    """One OTLP export request.

    After `samples` is exhausted, ``refused`` counts the delta points and the invalid exponential histograms.
    """

    def __init__(self, body: bytes, *, as_json: bool) -> None:
        self.refused = 0
        self._as_json, self._why = as_json, "metrics with delta temporality are not supported"
        self._request = service.ExportMetricsServiceRequest()
        try:
            if as_json:
                json_format.Parse(body, self._request, ignore_unknown_fields=True)
            else:
                self._request.ParseFromString(body)
        except (json_format.Error, message.Error, ValueError, RecursionError) as error:
            raise BadData(f"the body is not valid OTLP: {error}") from None

    def samples(self) -> Iterator[Sample]:
        """Yield the request's samples. Resource attributes that do not identify the service go into ``target_info``."""
        for resource in self._request.resource_metrics:
            about, newest = _labels(resource.resource.attributes), 0
            job = "/".join(filter(None, (about.pop("service_namespace", ""), about.pop("service_name", ""))))
            instance = about.pop("service_instance_id", "") or about.get("host_name", "")
            target = {name: value for name, value in (("job", job), ("instance", instance)) if value}
            for metric in (metric for scope in resource.scope_metrics for metric in scope.metrics):
                for sample in self._of_metric(metric, target):
                    newest = max(newest, sample[1])
                    yield sample
            if about and target and newest:
                yield make_key({**about, **target, NAME: "target_info"}), newest, 1.0

    def answer(self, refused: int, why: str, merged: int = 0) -> bytes:
        """Return the OTLP response in the request's encoding."""
        answer = service.ExportMetricsServiceResponse()
        if refused or self.refused:
            answer.partial_success.rejected_data_points = refused + self.refused
            answer.partial_success.error_message = why or self._why
        elif merged:  # A message without rejected points is a warning in OTLP.
            answer.partial_success.error_message = f"{merged} samples were merged with others in the same millisecond"
        return json_format.MessageToJson(answer).encode() if self._as_json else answer.SerializeToString()

    def _of_metric(self, metric: Any, target: dict[str, str]) -> Iterator[Sample]:
        kind = metric.WhichOneof("data") or "gauge"
        data, name, cumulative = (
            getattr(metric, kind),
            _name(metric, kind),
            metrics_pb2.AGGREGATION_TEMPORALITY_CUMULATIVE,
        )
        if getattr(data, "aggregation_temporality", cumulative) != cumulative:
            self.refused += len(data.data_points)
            return
        for point in data.data_points:
            labels, ended = (
                _labels(point.attributes) | target,
                point.flags & metrics_pb2.DATA_POINT_FLAGS_NO_RECORDED_VALUE_MASK,
            )
            try:
                check_key_size(make_key({**labels, NAME: name}), rollup=True)  # Every bucket would repeat the labels.
                values = [("", {}, _native(point))] if kind == "exponential_histogram" else _values(kind, point)
            except BadData as error:
                self.refused, self._why = self.refused + 1, f"{name[:200]}: {error}"
                continue
            for suffix, more, value in values:
                yield (
                    make_key({**labels, **more, NAME: name + suffix}),
                    point.time_unix_nano // 10**6,
                    STALE if ended else value,
                )


def _native(point: Any) -> float | bytes:
    """Convert an exponential histogram. Its bucket indexes are one lower than those of Prometheus."""
    sides = point.positive, point.negative
    if not SCHEMAS[0] <= point.scale <= 52 or any(
        abs(each.offset) + len(each.bucket_counts) >= 2**30 or len(each.bucket_counts) > _MAX_ITEMS for each in sides
    ):
        raise BadData(f"an exponential histogram has a scale below {SCHEMAS[0]}, or its buckets are out of range")
    positive, negative = (
        {at: float(count) for at, count in enumerate(each.bucket_counts, each.offset + 1) if count} for each in sides
    )
    found = Histogram(
        point.scale,
        float(point.count),
        point.sum,
        positive,
        negative,
        point.zero_threshold or 1e-128,
        float(point.zero_count),
    )
    return accept_histogram(encode_histogram(found.reduced(min(point.scale, SCHEMAS[-1]))))[1]


def _values(kind: str, point: Any) -> Iterator[tuple[str, dict[str, str], float | bytes]]:
    if kind in ("gauge", "sum"):
        yield "", {}, point.as_int if point.HasField("as_int") else point.as_double
        return
    yield "_count", {}, point.count
    if kind == "summary" or point.HasField("sum"):
        yield "_sum", {}, point.sum
    if kind == "summary":
        yield from (("", {"quantile": _decimal(each.quantile)}, each.value) for each in point.quantile_values)
    else:
        buckets = zip(point.explicit_bounds, accumulate(point.bucket_counts), strict=False)
        yield from (("_bucket", {"le": _decimal(bound)}, count) for bound, count in buckets)
        yield "_bucket", {"le": "+Inf"}, point.count


def _name(metric: Any, kind: str) -> str:
    counter = kind == "sum" and metric.sum.is_monotonic
    words = [word for word in re.findall("[A-Za-z0-9:]+", metric.name) if not (counter and word == "total")]
    unit, _, per = re.sub(r"\{[^{}]*\}", "", metric.unit).partition("/")
    ratio = "ratio" if kind == "gauge" and metric.unit == "1" else ""
    endings = _UNITS.get(unit, unit), per and f"per_{_PER.get(per, per)}", "total" if counter else ratio
    return "_".join(words + [re.sub(r"\W", "_", each) for each in endings if each and each not in words])


def _labels(attributes: Sequence[Any]) -> dict[str, str]:
    if len(attributes) > _MAX_ITEMS:
        raise BadData(f"a resource or data point has more than {_MAX_ITEMS} attributes")
    labels: dict[str, str] = {}
    for each in sorted(attributes, key=lambda each: each.key):
        value, name = (
            getattr(each.value, each.value.WhichOneof("value") or "string_value"),
            re.sub(r"\W", "_", each.key),
        )
        if isinstance(value, message.Message):
            if value.ByteSize() > 1 << 20:
                raise BadData(f"the attribute {name[:200]} is too long")
            value = json_format.MessageToJson(value, indent=None)
        text = str(value).lower() if isinstance(value, bool) else str(value)
        labels[name] = f"{labels[name]};{text}" if name in labels else text
    return labels


def _decimal(number: float) -> str:
    return np.format_float_positional(number, trim="-")
