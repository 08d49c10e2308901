"""The scraper that collects ``/metrics`` from the platform's own machines; see `own_metrics`."""

import asyncio
import itertools
import ssl
import time
from collections.abc import Mapping, Sequence
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.formats.exposition import read_exposition
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.labels import NAME, make_key
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.own_metrics import JOB, names_other_project
from plasmacloud.flaredb.records import DEFAULT_TENANT
from plasmacloud.flaredb.storage.samples import STALE, make_batch

_AT_ONCE: Final = 10_000


class SeriesFeed:
    """A writer of each source's current values, which marks series that have disappeared as stale."""

    def __init__(self, writer: SampleWriter) -> None:
        self._writer = writer
        self._last: dict[tuple[str, str], list[bytes]] = {}

    async def write(self, tenant: str, source: str, values: Mapping[bytes, float | bytes], at_ms: int) -> None:
        """Write one source's current values. Raises `MetricsError` if samples are rejected or cannot be written."""
        both = {**dict.fromkeys(self._last.get((tenant, source), ()), STALE), **values}
        samples, refusal = ((key, at_ms, value) for key, value in both.items()), ""
        for _ in range(0, len(both), _AT_ONCE):
            batch = make_batch(itertools.islice(samples, _AT_ONCE))
            refusal = (await self._writer.write(tenant, batch)).refusal or refusal
        self._last[tenant, source] = [*values]
        if refusal:
            raise BadData(refusal)

    def adopt(self, tenant: str, source: str, keys: list[bytes]) -> None:
        """Take over the series that an earlier process has written for a source."""
        self._last[tenant, source] = keys


async def scrape(
    feed: SeriesFeed, targets: Mapping[str, str], tls: ssl.SSLContext | None, tenants: Sequence[str] = (DEFAULT_TENANT,)
) -> None:
    """Scrape all targets once. ``targets`` maps each instance to its URL, which is empty if the instance is down."""

    async def one(instance: str, url: str) -> None:
        labels, at_ms = {"job": JOB, "instance": instance}, time.time_ns() // 1_000_000
        up = make_key(labels | {NAME: "up"})
        try:
            answer = await fetch("GET", parse_url(url).below("/metrics"), timeout_s=10, tls=tls)
            samples = read_exposition(
                answer.body.decode(errors="replace") if answer.status == 200 else "", at_ms, labels, Rejections()
            )
            values = await asyncio.to_thread(lambda: {key: value for key, _, value in samples})
        except PlasmaError:
            values = {}
        values[up] = float(bool(values))
        common = {key: value for key, value in values.items() if not names_other_project(key)}
        await asyncio.gather(
            *(feed.write(tenant, instance, common if tenant == DEFAULT_TENANT else values, at_ms) for tenant in tenants)
        )

    await asyncio.gather(*(one(*each) for each in targets.items()))
