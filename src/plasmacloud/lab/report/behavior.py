"""What each component survives, as a page for operators, made of the report of a run.

The page says what was measured, and nothing more: a scenario that was not run is not there, and one that did not pass
says so. What a component does not survive, and what to do then, no run can tell; that is written here.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.lab.report.metrics import OF_FAULT, PARTS, in_order, metric_words
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import UnreadableEvidence
from plasmacloud.verify.statistics import summarize


class RunFacts(msgspec.Struct, frozen=True):
    """Which run it was."""

    started: str
    commit: str | None = None

    def __str__(self) -> str:
        return f"the run of {self.started[:10]}" + (f" on {self.commit[:10]}" if self.commit else "")


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """Of one scenario."""

    target: str
    target_version: str = ""
    scenario: str
    must_hold: str
    reference: bool = False
    verdict: Verdict
    trials: int
    acknowledged: int
    lost: int
    distributions: dict[str, list[float]]


class RunReport(msgspec.Struct, frozen=True, kw_only=True):
    """As much of a `report.json` as the page needs. ``repeated``: scenarios whose result is of a later run."""

    run: RunFacts
    results: list[Result]
    repeated: dict[str, RunFacts] = {}


class Component(NamedTuple):
    """``prefixes``: of the names of its scenarios, or that of its target; none: all that belong to nobody else."""

    title: str
    prefixes: tuple[str, ...]
    limits: str


COMPONENTS: Final = (
    Component(
        "Virtual machines",
        ("vm-", "service-restart"),
        "**Not survived**: a VM whose disk has one copy only stands still until the server of that disk is back "
        "(`plasma vm show` says so beforehand). Two machines lost at once: VMs run elsewhere as far as there is room, "
        "and wait where not.\n\n"
        "**To do**: nothing. When the machine is repaired, start it; VMs do not go back by themselves "
        "(`plasma host undrain --bring-back`, `plasma host balance`). When it never comes back: `plasma host remove`. "
        "[More](vm.md#when-a-host-dies)",
    ),
    Component(
        "ChainFire, the store",
        (),
        "**Not survived**: the loss of a majority. Nobody can write until it is back; what was acknowledged is there "
        "then.\n\n"
        "**To do**: nothing as long as a majority is there. Start members that ended. Lost for good: `plasma chainfire "
        "member remove` and join a new one; the majority lost for good: `plasma chainfire recover` on the survivor, or "
        "[a backup](backup.md#back-from-nothing). [More](chainfire.md#members)",
    ),
    Component(
        "LightningStor, the objects",
        ("lightningstor",),
        "**Not survived**: with two of three machines away, or without the store, nothing is served. Two disks lost "
        "for good before healing has finished may take objects with them.\n\n"
        "**To do**: start the machine again, with an empty directory in place of a dead disk. [More](s3.md#bad-days)",
    ),
    Component(
        "FlareDB, the metrics",
        ("flaredb",),
        "**Not survived**: a region without two of its three stores takes no samples and answers no queries; if both "
        "are lost for good, its tenant has to be restored from a backup.\n\n"
        "**To do**: start the machine again, with an empty directory in place of a dead disk. "
        "[More](flaredb.md#bad-days)",
    ),
    Component(
        "PrismNet, the networks",
        ("prismnet",),
        "**Not survived**: without a majority of the store or of OVN's databases, traffic goes on but nothing changes, "
        "so a VM that starts or moves has no network. Connections through NAT may break with their gateway.\n\n"
        "**To do**: start the machine again. Gone for good: `plasma network remove-host`; two of them: `plasma network "
        "rebuild`. [Each fault by itself](network.md#what-survives-what)",
    ),
    Component(
        "Identities",
        ("iam-",),
        "**Not survived**: a service that starts while the store is away lets nobody in, and so does one that has not "
        "heard of the store for 24 hours.\n\n"
        "**To do**: start an identity server anywhere; they keep nothing. [More](iam.md#when-something-is-away)",
    ),
    Component(
        "Leader election on PostgreSQL",
        ("val13",),
        "**Not survived**: the loss of the only PostgreSQL. Nobody leads until a standby is promoted.\n\n"
        "**To do**: bring PostgreSQL back, or promote a standby; elections go on by themselves, with higher epochs. "
        "[More](election.md#failover-of-postgresql-itself)",
    ),
)


def read_report(path: Path) -> RunReport:
    """A `report.json`, or what `encode_facts` made of one. Raises `UnreadableEvidence`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=RunReport)
    except (OSError, msgspec.MsgspecError) as error:
        raise UnreadableEvidence(f"{path} is no report of a run: {error}") from error


def with_later(report: RunReport, later: RunReport) -> RunReport:
    """The results of a later run take the place of the same scenarios'; the page says which."""
    results = {(result.target, result.scenario): result for result in (*report.results, *later.results)}
    known = {result.target for result in report.results}
    repeated = report.repeated | {
        each.scenario if each.target in known else each.target: later.run for each in later.results
    }
    return RunReport(run=report.run, results=[*results.values()], repeated=repeated)


def encode_facts(report: RunReport) -> bytes:
    """The report without what the page does not need, small enough to be kept with the sources."""
    results = []
    for result in report.results:
        if not result.reference:
            names = [*_main(result), *(name for name in result.distributions if OF_FAULT in name)]
            kept = {name: [round(value, 1) for value in result.distributions[name]] for name in names}
            results.append(msgspec.structs.replace(result, distributions=kept))
    return msgspec.json.format(msgspec.json.encode(msgspec.structs.replace(report, results=results)), indent=1) + b"\n"


def render_page(report: RunReport) -> str:
    """In Markdown."""
    results = [result for result in report.results if not result.reference]
    run = str(report.run)
    text = (
        "# What survives what\n\n"
        f"Measured by [the lab](lab.md), in {run}: `plasma lab docs` makes this page of its report. Times are medians "
        "and the longest of all trials, with their number.\n"
    )
    text += "".join(f"`{scenario}` is of {later}.\n" for scenario, later in report.repeated.items())
    for component in COMPONENTS:
        own = [result for result in results if _component(result) is component]
        if own:
            text += f"\n## {component.title}\n\n{_table(own)}\n{component.limits}\n"
    return text


def render_faults(report: RunReport) -> str:
    """In Markdown: a row for each fault that has times of its own, with their median and the longest."""
    faults: dict[str, dict[str, list[float]]] = {}
    for result in report.results:
        for name, values in result.distributions.items():
            fault, _, metric = name.partition(OF_FAULT)
            if metric:
                faults.setdefault(fault, {}).setdefault(metric, []).extend(values)
    metrics = in_order(metric for times in faults.values() for metric in times)
    rows = [["fault", "trials", *map(metric_words, metrics)], ["---"] * (2 + len(metrics))]
    for fault, times in faults.items():
        cells = {metric: f"{summarize(each).p50:.0f} / {max(each):.0f}" for metric, each in times.items()}
        rows.append([f"`{_plain(fault)}`", str(max(map(len, times.values()))), *(cells.get(it, "-") for it in metrics)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _component(result: Result) -> Component | None:
    for component in COMPONENTS:
        if result.scenario.startswith(component.prefixes or ("\0",)) or result.target in component.prefixes:
            return component
    if result.target != "chainfire":
        return None
    return next(component for component in COMPONENTS if not component.prefixes)


def _table(results: Sequence[Result]) -> str:
    rows = ["| scenario | what holds | times | lost |", "|---|---|---|---|"]
    for result in results:
        failed = "" if result.verdict is Verdict.PASS else f"**{result.verdict.value}**: "
        holds = failed + result.must_hold
        lost = f"{result.lost} of {result.acknowledged}" if result.acknowledged else "-"
        rows.append(f"| `{result.scenario}` | {_plain(holds)} | {_times(result)} | {lost} |")
    return "\n".join(rows) + "\n"


def _times(result: Result) -> str:
    said = []
    for name in _main(result):
        summary = summarize(result.distributions[name])
        most = f", at most {_seconds(summary.maximum)}" if summary.n > 1 else ""
        said.append(f"{metric_words(name)} {_seconds(summary.p50)}{most} ({summary.n})")
    return "; ".join(said) or "-"


def _main(result: Result) -> list[str]:
    """The distribution that the scenario is about: the first that is no part of another."""
    names = [name for name in in_order(result.distributions) if result.distributions[name]]
    return [name for name in names if name not in (*PARTS, "write_ms")][:1]


def _seconds(value_ms: float) -> str:
    return f"{value_ms:.0f} ms" if value_ms < 1000 else f"{value_ms / 1000:.1f} s"


def _plain(text: str) -> str:
    """For a cell of a table."""
    return text.replace("|", "\\|").replace("\n", " ")
