"""The comparison of a tenant with its destination, sample by sample and in bounded memory.

A FlareDB destination receives a digest of each page, and sends its samples only if they differ.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.flaredb.errors import MetricsError, TooManySamples
from plasmacloud.flaredb.labels import LabelMatcher, describe
from plasmacloud.flaredb.node.router import PAGE_SAMPLES, halves
from plasmacloud.flaredb.own_metrics import NOT_OF_A_PLATFORM
from plasmacloud.flaredb.records import DEFAULT_TENANT, Tenant
from plasmacloud.flaredb.remote import MetricsRemote
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.sample_sets import PackedSet, digest, match, take
from plasmacloud.flaredb.storage.commands import Selection
from plasmacloud.flaredb.storage.samples import SeriesSet

_EXAMPLES: Final = 5
_HOUR_MS: Final = 3_600_000


class PageRequest(msgspec.Struct, frozen=True):
    """A request for the selected samples, unless they have this digest."""

    selection: Selection
    digest: str = ""


class PageAnswer(msgspec.Struct, frozen=True):
    samples: PackedSet | None = None
    too_large: bool = False


class Difference(msgspec.Struct):
    """One kind of difference: the number of samples, their time range, and the first few series."""

    samples: int = 0
    first_ms: int | None = None
    last_ms: int | None = None
    series: list[str] = []

    def add(self, samples: SeriesSet) -> None:
        if samples.keys:
            first_ms, last_ms = int(samples.times.min()), int(samples.times.max())
            self.samples += len(samples.times)
            self.first_ms = first_ms if self.first_ms is None else min(first_ms, self.first_ms)
            self.last_ms = max(last_ms, self.last_ms or 0)
            self.series = [*dict.fromkeys([*self.series, *map(describe, samples.keys[:_EXAMPLES])])][:_EXAMPLES]


class Comparison(msgspec.Struct):
    """The result for ``samples`` local samples. ``missing`` ones exist only here, and ``extra`` ones only there."""

    samples: int = 0
    missing: Difference = msgspec.field(default_factory=Difference)
    different: Difference = msgspec.field(default_factory=Difference)
    extra: Difference = msgspec.field(default_factory=Difference)

    @property
    def equal(self) -> bool:
        return not (self.missing.samples or self.different.samples or self.extra.samples)


def comparable(
    tenant: Tenant, destination: Destination, selectors: list[list[LabelMatcher]], now_ms: int, end: int
) -> Selection:
    """Select what both sites should have: not what is about to expire, nor what each records about its machines."""
    retentions = [each.retention_ms for each in (tenant, destination.site) if each and each.retention_ms]
    monitors = DEFAULT_TENANT in (tenant.name, destination.account.tenant)
    everything = [*NOT_OF_A_PLATFORM] if monitors else []
    start = max(0, now_ms - min(retentions) + _HOUR_MS) if retentions else 0
    return Selection(selectors or [everything], start, end, PAGE_SAMPLES)


class Comparer:
    """A comparison that can be repeated for the pages that differed, because samples may have been in transit."""

    def __init__(self, local: MetricsRemote, destination: Destination, progress: Callable[[str], None]) -> None:
        if destination.site is None and not destination.is_prometheus:
            raise MetricsError(
                f"cannot read the samples at {destination.account.url}",
                hint="this needs Prometheus, or FlareDB with the tenant and a token that may read it",
            )
        self._local, self._destination, self._progress = local, destination, progress
        self._unequal: list[Selection] = []
        self._equal_samples = 0

    async def run(self, *selections: Selection) -> Comparison:
        """Compare these selections and all pages that differed before. The result covers all runs."""
        result, pending = Comparison(self._equal_samples), [*self._unequal, *selections][::-1]
        self._unequal = []
        while pending:
            part = pending.pop()
            try:
                await self._compare(part, result)
            except TooManySamples:
                pending += reversed(self._split(part))
        return result

    async def _compare(self, part: Selection, result: Comparison) -> None:
        ours = await _read_page(self._local, PageRequest(part))
        assert ours is not None
        if self._destination.site is not None:
            theirs = await _read_page(self._destination, PageRequest(part, digest(ours)))
        else:
            ours = self._destination.as_read(ours)
            theirs = await self._destination.read(part.selectors, part.start, part.end)
        result.samples += len(ours.times)
        self._progress(f"compared {result.samples} samples")
        matching = None if theirs is None else match(ours, theirs)
        if theirs is None or matching is None or not any(mask.any() for mask in matching):
            self._equal_samples += len(ours.times)
            return
        result.missing.add(take(ours, matching.missing))
        result.different.add(take(ours, matching.different))
        result.extra.add(take(theirs, matching.extra))
        self._unequal.append(part)

    def _split(self, part: Selection) -> list[Selection]:
        if self._destination.site is not None and len(parts := halves(part)) == 2:
            return parts
        if part.start == part.end:
            raise MetricsError("too many series have a sample at the same time", hint="compare fewer with --match")
        return halves(part, 1)


async def _read_page(remote: MetricsRemote, request: PageRequest) -> SeriesSet | None:
    answer = await remote.call("site/samples", request, PageAnswer)
    if answer.too_large:
        raise TooManySamples(request.selection.most)
    return None if answer.samples is None else answer.samples.unpack()
