"""The summary tiles: the key figures of a run, each shown with its limit."""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import msgspec

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.units import counted
from plasmacloud.lab.engine.metrics import PARTS, metric_label
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.registry.suites import JUDGED_SUITES, is_of_vms
from plasmacloud.lab.report.html.frame import Scene
from plasmacloud.lab.report.html.labels import name_of, sign
from plasmacloud.lab.report.html.limits import limit_ms
from plasmacloud.lab.report.html.scales import duration
from plasmacloud.lab.report.html.source import Attempt
from plasmacloud.lab.report.html.timeline import acknowledged_ns
from plasmacloud.verify.checks import Check, Verdict, combine
from plasmacloud.verify.statistics import max_coverage, summarize

OUTAGE = "rto_ms"
LEAST_PAUSE_MS = 20.0
"""A shorter gap between acknowledged writes is attributed to the pacing of the clients."""


class Tile(msgspec.Struct, frozen=True):
    """One figure, or several labelled ones. ``verdict`` is None if there is no limit to compare with."""

    title: str
    big: str | Sequence[tuple[str, str]]
    sub: str
    against: str
    verdict: Verdict | None = None


def tiles(results: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> Markup:
    """Render all tiles, excluding reference results."""
    subjects = [result for result in results if not result.reference]
    vms = [result for result in subjects if is_of_vms(result)]
    stores = [result for result in subjects if not is_of_vms(result)]
    found = [_hosts(result, scenes) for result in vms]
    if stores or not vms:
        found.append(_outage(stores, scenes))
    found.append(_loss(subjects))
    if stores or not vms:
        found.append(_availability(stores, scenes))
    found.append(_checks(subjects))
    if stores or not vms:
        found.append(_leadership(stores, scenes))
    return el("ul", [_render(tile) for tile in found], class_="tiles")


def _render(tile: Tile) -> Markup:
    mark: Child = None
    if tile.verdict is not None:
        mark = [el("span", f"{sign(tile.verdict)} {tile.verdict.value}", class_=f"badge {tile.verdict.value}"), " "]
    several = not isinstance(tile.big, str)
    if isinstance(tile.big, str):
        big = el("div", tile.big, class_="big")
    else:
        pairs = [el("div", el("dt", name), el("dd", value, class_="big")) for name, value in tile.big]
        big = el("dl", pairs, class_="three")
    class_ = tile.verdict.value if tile.verdict else "none"
    return el(
        "li",
        el("h3", tile.title),
        big,
        el("div", tile.sub, class_="sub"),
        el("div", mark, tile.against, class_="against"),
        class_=f"{class_} wide" if several else class_,
    )


def _hosts(result: ScenarioResult, scenes: Mapping[str, Scene]) -> Tile:
    """Return the tile with the outage of VMs whose host failed, split into phases."""
    title = f"{result.scenario}: until {JUDGED_SUITES[result.scenario].outage_ends}"
    times = result.distributions.get(OUTAGE)
    if not times:
        return Tile(title, [("median", "–"), ("longest", "–")], "no VM came back", "", result.verdict)
    summary = summarize(times)
    parts = [(part, result.distributions[part]) for part in PARTS if result.distributions.get(part)]
    split = ", ".join(f"{metric_label(part)} {duration(summarize(values).p50)}" for part, values in parts)
    sub = f"over {_faults(summary.n)}" + (f"; median of each phase: {split}" if split else "")
    big = [("median", duration(summary.p50)), ("longest", duration(summary.maximum))]
    return Tile(title, big, sub, _closest([result], scenes), result.verdict)


def _outage(subjects: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> Tile:
    title = "Outage (RTO): longest time without an acknowledged write"
    measured = [result for result in subjects if result.distributions.get(OUTAGE)]
    values = [value for result in measured for value in result.distributions[OUTAGE]]
    if not values:
        return Tile(title, [("median", "–"), ("p99", "–"), ("longest", "–")], "", "not measured in this run")
    summary = summarize(values)
    star = " *" if summary.p99_is_maximum else ""
    big = [
        ("median", duration(summary.p50)),
        (f"p99{star}", duration(summary.p99)),
        ("longest", duration(summary.maximum)),
    ]
    worst = max(measured, key=lambda result: max(result.distributions[OUTAGE]))
    sub = f"over {_faults(summary.n)}" + (
        f" in {len(measured)} scenarios, longest in {worst.scenario}" * (len(measured) > 1)
    )
    if star:
        bounded = f"{max_coverage(summary.n):.0%}".replace("%", " %")
        sub += f"; * fewer than 100: the maximum, which bounds {bounded} of such faults (95 % confidence)"
    return Tile(title, big, sub, _closest(measured, scenes), _of_checks(subjects, _is_outage))


def _faults(count: int) -> str:
    return counted(count, "fault")


def _closest(measured: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> str:
    """Describe the result that came closest to its outage limit."""
    shares = []
    for result in measured:
        limit = limit_ms(scenes.get(name_of(result)), OUTAGE)
        if limit:
            longest = max(result.distributions[OUTAGE])
            shares.append((longest / limit, f"{result.scenario}, {duration(longest)} of {duration(limit)}"))
    if not shares:
        return "no limit set"
    share, words = max(shares)
    return f"{'over' if share > 1 else 'nearest to'} its limit: {words}"


def _loss(subjects: Sequence[ScenarioResult]) -> Tile:
    acknowledged = sum(result.acknowledged for result in subjects)
    lost = sum(result.lost for result in subjects)
    read_back = sum(result.read_back for result in subjects)
    if not acknowledged:
        return Tile("Data loss (RPO)", "–", "no write was acknowledged", "not measured in this run")
    sub = f"of {acknowledged:,} acknowledged writes; {read_back:,} read back on every node"
    verdict = _of_checks(subjects, "rpo".__eq__) or (Verdict.FAIL if lost else None)
    return Tile("Data loss (RPO)", f"{lost:,} lost", sub, "limit: none lost", verdict)


def _availability(subjects: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> Tile:
    title = "Availability for writes"
    tried = sum(result.acknowledged + result.refused + result.unknown for result in subjects)
    ok = sum(result.acknowledged for result in subjects)
    down = load = 0.0
    faults = 0
    for result in subjects:
        scene = scenes.get(name_of(result))
        if scene is not None:
            least_ms = max(LEAST_PAUSE_MS, result.resolution_ms or 0.0)
            one, two = interruptions_ms(scene.view.attempts, least_ms)
            down, load = down + one, load + two
            faults += sum(window.fault for window in scene.windows)
    if not load:
        return Tile(title, "–", "no write was attempted", "not measured in this run")
    share = 1 - down / load
    big = "100 %" if down == 0 else f"{min(share, 0.9999):.2%}".replace("%", " %")
    often = f", a fault every {duration(load / faults)}" if faults else ", no faults"
    sub = f"of {duration(load)} under load{often}; {ok:,} of {tried:,} attempted writes were acknowledged"
    return Tile(title, big, sub, "no limit set")


def interruptions_ms(attempts: Sequence[Attempt], least_ms: float) -> tuple[float, float]:
    """Return the time in which writes were attempted but none was acknowledged, and the total time under load.

    Gaps shorter than ``least_ms`` are ignored. ``attempts`` must be sorted by send time.
    """
    writes = [attempt for attempt in attempts if attempt.kind == "write"]
    if not writes:
        return 0.0, 0.0
    begin_ns = writes[0].invoke_ns
    end_ns = max(attempt.return_ns for attempt in writes)
    sent = iter(attempt.invoke_ns for attempt in writes)
    next_sent = next(sent, None)
    down = idle = 0
    for left, right in pairwise([begin_ns, *acknowledged_ns(writes), end_ns]):
        while next_sent is not None and next_sent <= left:
            next_sent = next(sent, None)
        if (right - left) / 1e6 < least_ms:
            continue
        # Time in which the clients sent nothing is idle time, not downtime.
        rest = (right if next_sent is None or next_sent >= right else next_sent) - left
        if rest / 1e6 < least_ms:
            rest = 0
        idle += rest
        waited = right - left - rest
        down += waited if waited / 1e6 >= least_ms else 0
    return down / 1e6, (end_ns - begin_ns - idle) / 1e6


def _checks(subjects: Sequence[ScenarioResult]) -> Tile:
    checks = [check for result in subjects for check in result.checks]
    passed = sum(check.verdict is Verdict.PASS for check in checks)
    worst: dict[str, int] = {}
    for check in checks:
        if check.verdict is not Verdict.PASS:
            worst[check.verdict.value] = worst.get(check.verdict.value, 0) + 1
    other = ", ".join(f"{count} {word}" for word, count in sorted(worst.items()))
    kinds = len({check.name for check in checks})
    sub = f"{kinds} kinds of check in {counted(len(subjects), 'scenario')}"
    big = f"{passed} of {len(checks)}"
    verdict = combine(check.verdict for check in checks)
    return Tile("Checks passed", big, f"{sub}; {other}" if other else sub, "limit: all", verdict)


def _leadership(subjects: Sequence[ScenarioResult], scenes: Mapping[str, Scene]) -> Tile:
    reigns = [
        {(reign.leader, reign.term) for reign in scenes[name_of(r)].reigns} for r in subjects if name_of(r) in scenes
    ]
    count = sum(map(len, reigns))
    verdict = _of_checks(subjects, _is_leadership)
    if not count:
        return Tile("Elections", "–", "no node reported a leader", "not measured in this run", verdict)
    faults = sum(window.fault for result in subjects for window in scenes[name_of(result)].windows)
    sub = f"leaders reported by the nodes; {_faults(faults)} injected"
    limit = "limit: one leader in each term" if any(term for each in reigns for _, term in each) else "no limit set"
    return Tile("Elections", f"{count:,}", sub, limit, verdict)


def _is_outage(name: str) -> bool:
    return name == "rto" or name.endswith("-rto")


def _is_leadership(name: str) -> bool:
    return name.startswith("one-leader-per-")


def _of_checks(subjects: Sequence[ScenarioResult], wanted: Callable[[str], bool]) -> Verdict | None:
    found: list[Check] = [check for result in subjects for check in result.checks if wanted(check.name)]
    return combine(check.verdict for check in found) if found else None
