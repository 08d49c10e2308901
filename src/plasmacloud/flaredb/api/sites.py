"""The read-only endpoints through which another site follows a tenant's role and compares its samples."""

import msgspec
from aiohttp import web

from plasmacloud.base.errors import reported_as
from plasmacloud.flaredb.api.request import LAST_MS, MetricsRequest
from plasmacloud.flaredb.errors import BadData, RegionUnavailable, TooManySamples
from plasmacloud.flaredb.labels import SLOTS
from plasmacloud.flaredb.node.router import PAGE_SAMPLES
from plasmacloud.flaredb.patterns import PatternBudget
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.sites.comparison import PageAnswer, PageRequest
from plasmacloud.flaredb.sites.roles import SiteInfo
from plasmacloud.flaredb.sites.sample_sets import PackedSet, digest
from plasmacloud.flaredb.sites.state import read_link
from plasmacloud.flaredb.storage.commands import Selection, encode


async def site(request: MetricsRequest) -> web.Response:
    """Return the tenant's identity and term."""
    link = await read_link(request.backend.client, request.tenant)
    info = SiteInfo(
        identity=link.tenant.identity,
        record=link.site,
        destination=link.state.destination if link.account else 0,
        retention_ms=link.tenant.retention_ms,
    )
    return web.Response(body=msgspec.json.encode(info), content_type="application/json")


async def samples(request: MetricsRequest) -> web.Response:
    """Return one page of raw samples, unless the caller has the same ones."""
    if request.warnings:
        raise RegionUnavailable(request.warnings[0])
    with reported_as(BadData, "the request is invalid", msgspec.MsgspecError, UnicodeError):
        asked = msgspec.msgpack.decode(await request.body(1 << 16), type=PageRequest)

    def work(source: SampleSource) -> bytes:
        try:
            page = source.select(_validated(asked.selection))
        except TooManySamples:
            return encode(PageAnswer(too_large=True))
        return encode(PageAnswer(None if asked.digest and digest(page) == asked.digest else PackedSet.of(page)))

    body = await request.backend.querier.run(request.tenant, work, slow=True)
    return web.Response(body=body, content_type="application/msgpack")


def _validated(given: Selection) -> Selection:
    if not (0 <= given.start <= given.end <= LAST_MS and 0 <= given.slots[0] < given.slots[1] <= SLOTS):
        raise BadData("the range of times or slots is invalid")
    if any(matcher.op not in ("=", "!=", "=~", "!~") for selector in given.selectors for matcher in selector):
        raise BadData("a label matcher has an invalid operator")
    selectors = [*map(PatternBudget().checked, given.selectors)]
    return Selection(selectors, given.start, given.end, max(1, min(given.most, PAGE_SAMPLES)), slots=given.slots)
