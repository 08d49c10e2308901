"""The tabular endpoints: SQL queries and Arrow export. Their large libraries are imported on first use."""

import asyncio
import functools
import os
import signal
import subprocess
import sys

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


async def sql(request: MetricsRequest) -> web.Response:
    """Run one SELECT on the table ``samples``, which holds the floats chosen by ``match[]``, ``start`` and ``end``."""
    text, selection = request.text("query"), await request.selection(MAX_SAMPLES)

    def work(source: SampleSource) -> msgspec.Raw:
        source.reserve(MAX_SAMPLES)  # A join can need much more memory than its input.
        return _ask(text, source.select(selection))

    return request.success(await request.backend.querier.run(request.tenant, work, slow=True))


def _ask(text: str, found: SeriesSet) -> msgspec.Raw:
    floats = found.without(np.flatnonzero(is_reference(found.values))).without_stale()
    command = [sys.executable, "-P", "-m", f"{__package__}.sql_process", str(int(QUERY_S))]
    # Arrow's own allocator and further threads would reserve memory that counts against the limit.
    environment = os.environ | {"ARROW_DEFAULT_MEMORY_POOL": "system", "OMP_NUM_THREADS": "1"}
    request = b"%b\n%b" % (msgspec.json.encode(text), _encode(floats))
    done = subprocess.run(command, input=request, env=environment, capture_output=True, check=False)
    if done.returncode:
        problem = "the query timed out" if done.returncode == -signal.SIGALRM else "the query's process has crashed"
        raise BadData(done.stderr.decode(errors="replace").strip() or problem)
    return msgspec.Raw(done.stdout)


async def export(request: MetricsRequest) -> web.StreamResponse:
    """Stream the selected samples as pages, each a four-byte length followed by an Arrow stream.

    A length of 0 ends the response. Without it, the export is incomplete. Each page is read and encoded as a query of
    its own, within the memory budget, so that a slow client holds no reservation.
    """
    next_page, answer = functools.partial(_next_page, [await request.selection(PAGE_SAMPLES)]), web.StreamResponse()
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
