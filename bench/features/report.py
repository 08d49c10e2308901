"""The rows of a run, their medians, and the tables that show them."""

import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from bench.features.system import Cost


class Row(NamedTuple):
    """One feature at one size, beside a peer or a floor."""

    feature: str
    size: str
    cost: Cost
    reference: str
    reference_cost: Cost
    is_peer: bool

    @property
    def gap(self) -> float:
        """How many times the reference's CPU time or wall time we need, whichever is worse."""
        return max(self.cpu_gap, self.wall_gap)

    @property
    def cpu_gap(self) -> float:
        return self.cost.cpu_ms / self.reference_cost.cpu_ms

    @property
    def wall_gap(self) -> float:
        return self.cost.wall_ms / self.reference_cost.wall_ms

    def __str__(self) -> str:
        figures = "".join(f"{each:10.1f}" for each in self.cost)
        beside = f"{self.reference:20}{self.reference_cost.wall_ms:9.1f}{self.reference_cost.cpu_ms:9.1f}"
        return f"{self.gap:7.1f}x  {self.feature[:59]:60}{self.size:>16}{figures}  {beside}"


class Failure(NamedTuple):
    """A case that could not be timed."""

    feature: str
    size: str
    error: str

    def __str__(self) -> str:
        return f"failed: {self.feature} ({self.size}): {self.error}"


def median_cost(costs: Iterable[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def medians(rows: Iterable[Row]) -> list[Row]:
    """Merge the rounds of each row, and return the rows with the worst gap first."""
    rounds = defaultdict[tuple[str, str], list[Row]](list)
    for row in rows:
        rounds[row.feature, row.size].append(row)
    merged = (
        each[0]._replace(
            cost=median_cost(it.cost for it in each), reference_cost=median_cost(it.reference_cost for it in each)
        )
        for each in rounds.values()
    )
    return sorted(merged, key=lambda row: -row.gap)


def all_rows(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the lines of the terminal's table."""
    figures = "".join(f"{head:>10}" for head in ("wall ms", "CPU ms", "sent KiB", "disk KiB", "requests"))
    yield f"{'gap':>8}  {'feature':60}{'size':>16}{figures}  {'beside':20}{'wall ms':>9}{'CPU ms':>9}"
    yield from map(str, rows)


def lost_rows(rows: Sequence[Row]) -> Iterator[str]:
    """Yield a Markdown table of each feature in which a peer needs less CPU time or less time, at either size."""
    sizes = defaultdict[tuple[str, str], list[Row]](list)
    for row in rows:
        if row.is_peer:
            sizes[row.feature, row.reference].append(row)
    lost = {key: each for key, each in sizes.items() if any(it.gap > 1 for it in each)}
    yield "|feature |peer |CPU time |time|"
    yield "|---|---|---|---|"
    for (feature, peer), each in lost.items():
        each.sort(key=lambda row: int(row.size.split()[0].replace(",", "")))
        cpu, wall = "/".join(f"{it.cpu_gap:.1f}" for it in each), "/".join(f"{it.wall_gap:.1f}" for it in each)
        yield f"|{feature} |{peer} |{cpu} |{wall}|"
    yield ""
    yield f"No peer wins the other {len(sizes) - len(lost)} comparisons."
