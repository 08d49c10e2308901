"""Import and export of sample files: Parquet, line protocol and Prometheus text. Text files may be gzipped."""

import gzip
import re
import time
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import pyarrow as pa
import pyarrow.parquet as pq

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.files.text_file import decode_chunks
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.exposition import read_exposition
from plasmacloud.flaredb.formats.line_protocol import count_collisions, database_label, read_lines
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.formats.tables import HISTOGRAM, SCHEMA, from_table
from plasmacloud.flaredb.remote import MetricsRemote, split_into_requests
from plasmacloud.flaredb.storage.samples import SampleBatch, make_batch, union

_TEXT_CHARS: Final = 4 << 20
_CONTEXT: Final = re.compile(r"^(?=# CONTEXT-(?:DATABASE|RETENTION-POLICY):)", re.MULTILINE)
"""Splits InfluxDB's export before each comment that names a database or a retention policy."""


class UnreadableSamples(PlasmaError):
    """A sample file is unreadable or malformed."""

    exit_code = ExitCode.UNREADABLE


async def export_file(tables: AsyncIterator[pa.Table], file: BinaryIO) -> int:
    """Write tables to a Parquet file and return the number of samples."""
    count = 0
    options = {"use_dictionary": ["name", "labels"], "column_encoding": {"time": "DELTA_BINARY_PACKED"}}
    with pq.ParquetWriter(
        file, SCHEMA.append(HISTOGRAM), compression="zstd", write_page_checksum=True, **options
    ) as writer:
        async for table in tables:
            complete = HISTOGRAM.name in table.schema.names
            writer.write(table if complete else table.append_column(HISTOGRAM, pa.nulls(len(table), HISTOGRAM.type)))
            count += len(table)
    return count


async def import_batches(
    remote: MetricsRemote,
    batches: Iterator[SampleBatch],
    on_progress: Callable[[int], None],
    on_merged: Callable[[int], None] = lambda _: None,
) -> tuple[int, str]:
    """Send batches to a store. Return the number of samples sent and the first rejection message, if any.

    ``on_progress`` is called with the running count, and ``on_merged`` with the number of samples in each batch that
    a later one of the same series and millisecond has replaced.
    """
    count, refusal = 0, ""
    for batch in batches:
        if (batch.run.times < 0).any():
            refusal = refusal or "some samples have timestamps before 1970"
        series = union([batch], last_wins=True)
        on_merged(int((batch.run.times >= 0).sum()) - len(series.times))
        for request in split_into_requests(series):
            try:
                await remote.write(request)
            except BadData as error:
                refusal = refusal or str(error)
            on_progress(count := count + len(request.times))
    return count, refusal


def read_file(
    path: Path,
    kind: str = "lines",
    precision: str = "ns",
    rejections: Rejections | None = None,
    *,
    database: str = "",
    tenant: str = "",
) -> Iterator[SampleBatch]:
    """Yield the samples of a file in batches, or raise `UnreadableSamples`.

    ``kind`` is the format of a text file: lines, prometheus or openmetrics. Its invalid lines are noted in
    ``rejections``; a file that begins with megabytes of them is unreadable. ``database`` is that of line protocol,
    until a comment of InfluxDB's export names another one.
    """
    try:
        with path.open("rb") as file:
            if file.peek(4).startswith(b"PAR1"):
                yield from map(from_table, pq.ParquetFile(file, page_checksum_verification=True).iter_batches(500_000))
                return
            plain = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
            pieces = decode_chunks(iter(lambda: plain.read(_TEXT_CHARS), b""), errors="surrogateescape")
            yield from _read_text(_whole_lines(pieces), kind, precision, rejections or Rejections(), database, tenant)
    except UnicodeError:
        raise UnreadableSamples(f"{path} is neither Parquet nor text in UTF-8 or UTF-16") from None
    except (OSError, EOFError, zlib.error, pa.ArrowException, BadData) as error:
        hint = "check --format and --precision; repeating the import creates no duplicates"
        raise UnreadableSamples(f"{path}: {getattr(error, 'strerror', None) or error}", hint=hint) from None


def _whole_lines(pieces: Iterable[str]) -> Iterator[str]:
    """Yield the text in pieces that end with a line. Only a line that is too long to be valid is split."""
    rest = ""
    for piece in pieces:
        text = rest + piece
        end = text.rfind("\n") + 1 or (len(text) if len(text) > _TEXT_CHARS else 0)
        if end:
            yield text[:end]
        rest = text[end:]
    if rest:
        yield rest


def _read_text(
    texts: Iterable[str], kind: str, precision: str, rejections: Rejections, database: str, tenant: str
) -> Iterator[SampleBatch]:
    line, now_ms, policy = 1, time.time_ns() // 1_000_000, ""
    for text in (section for each in texts for section in _CONTEXT.split(each) if section):
        if kind == "lines":
            if text.startswith("# CONTEXT-DATABASE:"):
                database, policy = _context_value(text), ""
            elif text.startswith("# CONTEXT-RETENTION-POLICY:"):
                policy = _context_value(text)
            label = database_label(database, policy, tenant)
            batch = make_batch(read_lines(text, precision, now_ms, rejections, line, database=label))
            if batch.keys and len(union([batch], last_wins=True).times) < len(batch.run.ids):
                rejections.collisions += count_collisions(text, precision, now_ms)
        else:
            batch = make_batch(
                read_exposition(text, now_ms, {}, rejections, seconds=kind == "openmetrics", first_line=line)
            )
        if line == 1 and rejections.count and not batch.keys:
            raise BadData(str(rejections))
        yield batch
        line += text.count("\n")


def _context_value(text: str) -> str:
    return text.partition("\n")[0].partition(":")[2].strip()
