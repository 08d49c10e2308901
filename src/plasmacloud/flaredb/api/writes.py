"""The write endpoints. All valid samples are written, unless the body as a whole cannot be decoded."""

import asyncio
from collections.abc import Iterator

from aiohttp import web

from plasmacloud.flaredb.api import influx
from plasmacloud.flaredb.api.request import MetricsRequest
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.line_protocol import count_collisions, database_label, read_lines
from plasmacloud.flaredb.formats.protobuf import unsnap
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.formats.remote_write import read_remote_write, with_histograms
from plasmacloud.flaredb.node.deletion import delete_samples
from plasmacloud.flaredb.node.sample_writer import WriteOutcome
from plasmacloud.flaredb.own_metrics import without_platform
from plasmacloud.flaredb.records import DEFAULT_TENANT, HEALTH_TENANT, USAGE_TENANT
from plasmacloud.flaredb.rollup_state import Deletion
from plasmacloud.flaredb.sites.roles import TERM_HEADER
from plasmacloud.flaredb.storage.samples import PackedBatch, SampleBatch, make_batch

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
    request.hold(len(body := unsnap(await request.body())))
    decoded = read_remote_write(body, second=_VERSIONS[message])
    batch, not_kept, _ = await asyncio.to_thread(with_histograms, decoded) if decoded.histograms else decoded
    written, refusal, histograms, merged = await _write(request, batch)
    invalid = len(decoded.batch.run.ids) + len(decoded.histograms) - len(batch.run.ids)
    refusal = refusal or not_kept
    counts = {"Samples": written - histograms, "Histograms": histograms, "Exemplars": 0}
    told = {f"X-Prometheus-Remote-Write-{name}-Written": str(count) for name, count in counts.items()}
    told |= _report_losses(request, merged, invalid=invalid)
    return (
        web.Response(status=400, text=f"{refusal}\n", headers=told)
        if refusal
        else web.Response(status=204, headers=told)
    )


async def write_lines(request: MetricsRequest) -> web.Response:
    """Ingest InfluxDB 1 or 2 line protocol. Whatever InfluxDB would keep is either stored, or named in an error."""
    text = (await _body_for_objects(request)).decode("utf-8-sig", "surrogateescape").replace("\r\n", "\n")
    precision, rejections = request.text("precision", "ns"), Rejections()
    database = database_label(
        request.text("db", "") or request.text("bucket", ""), request.text("rp", ""), request.tenant
    )
    batch = await _collect(read_lines(text, precision, request.now_ms, rejections, database=database))
    outcome = await _write(request, batch)
    if outcome.merged:  # A repetition of the exact timestamp is no loss, because InfluxDB overwrites the point too.
        rejections.collisions = await asyncio.to_thread(count_collisions, text, precision, request.now_ms)
    losses = _report_losses(request, outcome.merged, invalid=rejections.count, text=rejections.text_fields)
    if problems := "; ".join(filter(None, (rejections.losses(), outcome.refusal))):
        raise BadData(f"partial write: {problems}")
    return web.Response(status=204, headers=influx.HEADERS | losses)


async def write_otlp(request: MetricsRequest) -> web.Response:
    """Ingest OTLP over HTTP, as protobuf or JSON."""
    from plasmacloud.flaredb.formats import otlp  # Most stores never need the memory of its libraries.

    as_json = request.http.content_type == "application/json"
    body = await _body_for_objects(request)
    size = await asyncio.to_thread(otlp.decoded_bytes, body, as_json=as_json)
    request.hold(max(0, size - request.held_bytes))
    export = await asyncio.to_thread(otlp.OtlpExport, body, as_json=as_json)
    batch = await _collect(export.samples())
    written, refusal, _, merged = await _write(request, batch)
    kind = "application/json" if as_json else "application/x-protobuf"
    losses = _report_losses(request, merged, invalid=export.refused)
    return web.Response(
        body=export.answer(len(batch.keys) - written, refusal, merged), content_type=kind, headers=losses
    )


async def delete_series(request: MetricsRequest) -> web.Response:
    """Delete samples and their rollups. They disappear from queries at once, and from disk at later checkpoints."""
    await request.read_form()
    request.text("match[]")
    meant = await request.selection(0)
    deletion = Deletion(meant.selectors, meant.start, meant.end)
    await delete_samples(request.backend.client, request.backend.router, request.tenant, deletion)
    return web.Response(status=204)


async def _body_for_objects(request: MetricsRequest) -> bytes:
    """Read a body, and charge for the objects that it will be decoded into."""
    request.hold(8 * len(body := await request.body()))
    return body


async def _write(request: MetricsRequest, batch: SampleBatch | PackedBatch) -> WriteOutcome:
    backend, term, sent = request.backend, request.http.headers.get(TERM_HEADER), len(batch.run.ids)
    if request.tenant == HEALTH_TENANT:
        raise BadData(f"only the cluster itself writes to tenant {HEALTH_TENANT}")
    if term is not None and request.tenant == USAGE_TENANT:  # Imports and restores may still write there.
        raise BadData(f"tenant {USAGE_TENANT} holds this cluster's own usage; forward into another tenant with --as")
    if term is not None and request.tenant == DEFAULT_TENANT and backend.own_alerts is not None:
        batch = await asyncio.to_thread(without_platform, batch, backend.own_alerts)
    async with backend.gate.admit(request.tenant, term):
        outcome = await backend.writer.write(request.tenant, batch)
    left_out = sent - len(batch.run.ids)  # They count as written, because the sender would report them as lost.
    backend.writer.dropped.update(other_site=left_out)
    return outcome._replace(written=outcome.written + left_out)


def _report_losses(request: MetricsRequest, merged: int, *, invalid: int, text: int = 0) -> dict[str, str]:
    """Count the dropped points, and return the response headers that report them and the merged samples."""
    request.backend.writer.dropped.update(invalid=invalid, text=text)
    counts = {"X-FlareDB-Samples-Merged": merged, "X-FlareDB-Points-Dropped": invalid + text}
    return {name: str(count) for name, count in counts.items() if count}


async def _collect(samples: Iterator[tuple[bytes, int, float | bytes]]) -> SampleBatch:
    def bounded() -> Iterator[tuple[bytes, int, float | bytes]]:
        left = _MAX_BYTES
        for sample in samples:
            if (left := left - len(sample[0]) - 128) < 0:
                raise BadData("the request has too many samples: split it into smaller requests")
            yield sample

    return await asyncio.to_thread(make_batch, bounded())
