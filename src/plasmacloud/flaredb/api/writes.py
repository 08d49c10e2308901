"""The write endpoints. All valid samples are written, unless the body as a whole cannot be decoded."""

import asyncio
from collections.abc import Iterator

from aiohttp import web

from plasmacloud.flaredb.api import influx
from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.line_protocol import read_lines
from plasmacloud.flaredb.formats.protobuf import unsnap
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.formats.remote_write import read_remote_write, with_histograms
from plasmacloud.flaredb.storage.samples import SampleBatch, make_batch

_VERSIONS = {"": False, "proto=prometheus.WriteRequest": False, "proto=io.prometheus.write.v2.Request": True}
_MAX_BYTES = 256 << 20


async def remote_write(request: MetricsRequest) -> web.Response:
    """Ingest Prometheus remote write 1 or 2, selected by Content-Type. Exemplars and metadata are not stored."""
    headers = request.http.headers
    kind, _, message = headers.get("Content-Type", "application/x-protobuf").replace(" ", "").partition(";")
    if (
        kind != "application/x-protobuf"
        or message not in _VERSIONS
        or headers.get("Content-Encoding", "snappy") != "snappy"
    ):
        return web.Response(status=415, text="remote write must be version 1 or 2, as snappy application/x-protobuf\n")
    decoded = read_remote_write(unsnap(await request.body()), second=_VERSIONS[message])
    batch, not_kept, _ = await asyncio.to_thread(with_histograms, decoded) if decoded.histograms else decoded
    written, refusal, histograms = await request.backend.writer.write(request.tenant, batch)
    refusal = refusal or not_kept
    counts = {"Samples": written - histograms, "Histograms": histograms, "Exemplars": 0}
    told = {f"X-Prometheus-Remote-Write-{name}-Written": str(count) for name, count in counts.items()}
    return (
        web.Response(status=400, text=f"{refusal}\n", headers=told)
        if refusal
        else web.Response(status=204, headers=told)
    )


async def write_lines(request: MetricsRequest) -> web.Response:
    """Ingest InfluxDB 1 or 2 line protocol. The header selects the tenant; database and bucket names are ignored."""
    text = (await request.body()).decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n")
    batch = await _collect(
        read_lines(text, request.text("precision", "ns"), request.now_ms, rejections := Rejections())
    )
    outcome = await request.backend.writer.write(request.tenant, batch)
    if problems := "; ".join(filter(None, (str(rejections), outcome.refusal))):
        raise BadData(f"partial write: {problems}")
    return web.Response(status=204, headers=influx.HEADERS)


async def write_otlp(request: MetricsRequest) -> web.Response:
    """Ingest OTLP over HTTP, as protobuf or JSON."""
    from plasmacloud.flaredb.formats.otlp import OtlpExport  # Most stores never need the memory of its libraries.

    as_json = request.http.content_type == "application/json"
    export = await asyncio.to_thread(OtlpExport, await request.body(), as_json=as_json)
    batch = await _collect(export.samples())
    written, refusal, _ = await request.backend.writer.write(request.tenant, batch)
    kind = "application/json" if as_json else "application/x-protobuf"
    return web.Response(body=export.answer(len(batch.keys) - written, refusal), content_type=kind)


async def delete_series(request: MetricsRequest) -> web.Response:
    """Delete samples. They disappear from queries immediately, and from disk at the next checkpoints."""
    await request.read_form()
    request.text("match[]")
    meant = request.selection(0)
    await request.backend.router.delete(request.tenant, meant.selectors, meant.start, meant.end)
    return web.Response(status=204)


async def _collect(samples: Iterator[tuple[bytes, int, float | bytes]]) -> SampleBatch:
    def bounded() -> Iterator[tuple[bytes, int, float | bytes]]:
        left = _MAX_BYTES
        for sample in samples:
            if (left := left - len(sample[0]) - 128) < 0:
                raise BadData("the request has too many samples: split it into smaller requests")
            yield sample

    return await asyncio.to_thread(make_batch, bounded())
