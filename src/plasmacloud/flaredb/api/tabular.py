"""The tabular endpoints: SQL queries and Arrow export. Their large libraries are imported on first use."""

import asyncio
import functools
import threading
from typing import Any, Final

import msgspec
import numpy as np
from aiohttp import web

from plasmacloud.base.errors import PlasmaError
from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.errors import BadData, RegionUnavailable, TooManySamples
from plasmacloud.flaredb.node.querier import QUERY_S
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, halves
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.vectors import MAX_SAMPLES
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import SeriesSet, is_reference

_MAX_ROWS: Final = 100_000
_SANDBOX: Final = {
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
    "memory_limit": "1GB",
    "threads": 1,
}


async def sql(request: MetricsRequest) -> web.Response:
    """Run one SELECT on the table ``samples``, which holds the floats chosen by ``match[]``, ``start`` and ``end``."""
    text, selection = request.text("query"), request.selection(MAX_SAMPLES)

    def work(source: SampleSource) -> msgspec.Raw:
        source.reserve(MAX_SAMPLES)  # A join can need much more memory than its input.
        return _ask(text, source.select(selection))

    return request.success(await request.backend.querier.run(request.tenant, work, slow=True))


def _ask(text: str, found: SeriesSet) -> msgspec.Raw:
    import duckdb

    from plasmacloud.flaredb.formats.tables import to_table

    found = found.without(np.flatnonzero(is_reference(found.values)))
    with duckdb.connect(config=dict[str, Any](_SANDBOX)) as database:
        database.register("samples", to_table(found.without_stale()))
        database.execute("SET temp_directory = ''; SET enable_external_access = false; SET lock_configuration = true")
        timer = threading.Timer(QUERY_S, database.interrupt)
        timer.daemon = True
        timer.start()
        try:
            if [each.type for each in database.extract_statements(text)] != [duckdb.StatementType.SELECT]:
                raise BadData("the query must be a single SELECT statement")
            table = database.sql(text).limit(_MAX_ROWS + 1).to_arrow_table()
            if len(table) > _MAX_ROWS:
                raise BadData(f"the result exceeds {_MAX_ROWS} rows; export the samples instead")
            rows = list(zip(*(column.to_pylist() for column in table), strict=True))
        except (duckdb.Error, ValueError, OverflowError) as error:
            raise BadData(str(error)) from None
        finally:
            timer.cancel()
    return msgspec.Raw(msgspec.json.encode({"columns": table.column_names, "rows": rows}, enc_hook=str))


async def export(request: MetricsRequest) -> web.StreamResponse:
    """Stream the selected samples as pages, each a four-byte length followed by an Arrow stream.

    A length of 0 ends the response. Without it, the export is incomplete. Each page is read and encoded as a query of
    its own, within the memory budget, so that a slow client holds no reservation.
    """
    next_page, answer = functools.partial(_next_page, [request.selection(PAGE_SAMPLES)]), web.StreamResponse()
    if request.warnings:
        raise RegionUnavailable(request.warnings[0])
    try:
        while page := await request.backend.querier.run(request.tenant, next_page):
            await _send(request, answer, page)
        await _send(request, answer, b"")
    except (PlasmaError, OSError):
        if not answer.prepared:
            raise
        if request.http.transport is not None:
            request.http.transport.abort()
    return answer


def _next_page(pending: list[Selection], source: SampleSource) -> bytes:
    """Take the next page from a stack of selections and return it encoded, or return no bytes at the end."""
    while pending:
        try:
            page = source.select(part := pending.pop())
        except TooManySamples:
            pending += reversed(halves(part))
            continue
        if page.keys:
            source.reserve(len(page.times))  # The Arrow table is a second copy.
            return _encode(page)
    return b""


async def _send(request: MetricsRequest, answer: web.StreamResponse, page: bytes) -> None:
    await answer.prepare(request.http)
    async with asyncio.timeout(QUERY_S):
        await answer.write(len(page).to_bytes(4) + page)


def _encode(page: SeriesSet) -> bytes:
    import pyarrow as pa

    from plasmacloud.flaredb.formats.tables import to_table

    table, sink = to_table(page), pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(compression="lz4")) as stream:
        stream.write(table)
    return bytes(sink.getvalue())
