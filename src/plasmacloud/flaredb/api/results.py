"""Query results in the JSON format of the Prometheus API."""

import math
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np

from plasmacloud.flaredb.histogram import Histogram
from plasmacloud.flaredb.labels import read_key
from plasmacloud.flaredb.promql.context import Value
from plasmacloud.flaredb.promql.vectors import format_value
from plasmacloud.flaredb.storage.native import Array
from plasmacloud.flaredb.storage.samples import SeriesSet, is_reference, referenced


def instant_row(key: bytes, at_ms: int, value: Value) -> dict[str, Any]:
    """Return one element of an instant vector."""
    if isinstance(value, Histogram):
        return {"metric": read_key(key), "histogram": [at_ms / 1000, _histogram(value)]}
    return {"metric": read_key(key), "value": [at_ms / 1000, format_value(value)]}


def matrix_rows(found: SeriesSet, histogram: Callable[[int], Histogram] | None) -> list[dict[str, Any]]:
    """Return the series of a range vector, sorted by labels. ``histogram`` resolves references, if there are any."""
    rows, last_times, time_texts = [], b"", list[bytes]()
    for key, times, values in found.each():
        row: dict[str, Any] = {"metric": read_key(key)}
        if histogram is not None and (marked := is_reference(values)).any():
            points = zip(times[marked].tolist(), referenced(values[marked]).tolist(), strict=True)
            row["histograms"] = msgspec.Raw(
                msgspec.json.encode([[at / 1000, _histogram(histogram(each))] for at, each in points])
            )
            times, values = times[~marked], values[~marked]
        if len(times):
            if times.tobytes() != last_times:
                last_times, time_texts = times.tobytes(), [b'"],[%b,"' % each for each in _texts(times / 1000)]
            pieces = time_texts * 2
            pieces[::2], pieces[1::2] = time_texts, _texts(values)
            row["values"] = msgspec.Raw(b'[%b"]]' % b"".join(pieces)[3:])
        rows.append(row)
    return sorted(rows, key=lambda row: [*row["metric"].items()])


def _texts(numbers: Array) -> list[bytes]:
    """Format numbers. The JSON encoder does that many times faster than Python."""
    texts = (msgspec.json.encode(numbers.tolist())[1:-1] + b",").replace(b".0,", b",").split(b",")[:-1]
    for at in np.flatnonzero(~np.isfinite(numbers)).tolist():
        texts[at] = format_value(numbers[at]).encode()
    return texts


def _histogram(histogram: Histogram) -> dict[str, Any]:
    """Describe a histogram. A bucket starts with 0 if it includes its upper bound, 1 for its lower, and 3 for both."""
    buckets = [
        [
            3 if not each.side or (histogram.is_custom and each.lower == -math.inf) else int(each.side < 0),
            *map(format_value, each[:3]),
        ]
        for each in histogram.buckets()
    ]
    return {"count": format_value(histogram.observed), "sum": format_value(histogram.total)} | (
        {"buckets": buckets} if buckets else {}
    )
