"""Samples as one table, for Parquet and SQL: ``name``, ``labels`` (a JSON object), ``time`` and ``value``.

A native histogram has the value NaN, and its remote write message in the optional column ``histogram``.
"""

from typing import Final

import msgspec
import numpy as np
import pyarrow as pa

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.histograms import accept_histogram
from plasmacloud.flaredb.labels import NAME, make_key, read_key
from plasmacloud.flaredb.storage.samples import (
    SampleBatch,
    SampleRun,
    SeriesSet,
    is_reference,
    make_batch,
    only_floats,
    referenced,
    rows_of,
)

_TEXT: Final = pa.dictionary(pa.int32(), pa.string())
SCHEMA: Final = pa.schema({"name": _TEXT, "labels": _TEXT, "time": pa.timestamp("ms"), "value": pa.float64()})
HISTOGRAM: Final = pa.field("histogram", pa.binary())


def to_table(found: SeriesSet) -> pa.Table:
    """Convert series to an Arrow table with UTC timestamps."""
    labels, rows = [read_key(key) for key in found.keys], rows_of(found.offsets)
    texts = [each.pop(NAME, "") for each in labels], [msgspec.json.encode(each) for each in labels]
    columns = [pa.array(each, pa.string()).dictionary_encode().take(rows) for each in texts]
    table = pa.table([*columns, pa.array(found.times, pa.timestamp("ms")), only_floats(found.values)], schema=SCHEMA)
    if not (found.histograms and (marked := is_reference(found.values)).any()):
        return table
    indexes = pa.array(np.where(marked, referenced(found.values), 0), mask=~marked)
    return table.append_column(HISTOGRAM, pa.array(found.histograms, pa.binary()).take(indexes))


def from_table(table: pa.RecordBatch) -> SampleBatch:
    """Convert an Arrow batch to samples. The batch may have been written by another tool."""
    try:
        if any(table[name].null_count for name in SCHEMA.names):
            raise ValueError("found a null value")
        names, labels = (table[name].dictionary_encode() for name in ("name", "labels"))
        both = names.indices.to_numpy().astype(np.int64) << 32 | labels.indices.to_numpy()
        pairs, ids = np.unique(both, return_inverse=True)
        texts = zip(
            names.dictionary.take(pairs >> 32).to_pylist(),
            labels.dictionary.take(pairs & 0xFFFFFFFF).to_pylist(),
            strict=True,
        )
        keys = [make_key(msgspec.json.decode(text, type=dict[str, str]) | {NAME: str(name)}) for name, text in texts]
        times = table["time"].cast(pa.timestamp("ms"), safe=False).cast(pa.int64()).to_numpy()
        run = SampleRun(ids.astype(np.int32), times, only_floats(table["value"].cast(pa.float64()).to_numpy()))
        if HISTOGRAM.name in table.schema.names and len(given := table[HISTOGRAM.name].drop_null()):
            more = make_batch((b"", *accept_histogram(each)) for each in given.to_pylist()).run
            run = run._replace(values=run.values.copy(), histograms=more.histograms)
            run.values[table[HISTOGRAM.name].is_valid().to_numpy(zero_copy_only=False)] = more.values
        return SampleBatch(keys, run)
    except (KeyError, ValueError, TypeError, pa.ArrowException, msgspec.MsgspecError) as error:
        raise BadData(f"the table must have the columns name, labels (JSON), time and value: {error}") from None
