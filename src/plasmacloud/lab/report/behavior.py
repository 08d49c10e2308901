"""Generation of the operator page that lists which faults each component survives, from the report of a run.

The tables show only what was measured: a scenario that could not run is listed apart, and one that did not pass is
marked. No run can show what a component does not survive or what to do then, so that text is written here.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.lab.engine.coverage import Coverage
from plasmacloud.lab.engine.metrics import OF_FAULT, PARTS, in_order, metric_label
from plasmacloud.lab.engine.result import DegradedState
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.files import UnreadableEvidence
from plasmacloud.verify.statistics import summarize

_PARTIAL_FAILURES: Final = "partial-failures"


class RunIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """The start time and commit that identify a run, and the machine that it ran on."""

    started: str
    commit: str | None = None
    cpu_count: int | None = None
    cpu_model: str | None = None
    coverage: Coverage | None = None
    plasmacloud: str | None = None

    def __str__(self) -> str:
        return f"the run of {self.started[:10]}" + (f" on {self.commit[:10]}" if self.commit else "")


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one scenario."""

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
    degraded: list[DegradedState] = []
    checks: list[Check] = []


class RunReport(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a `report.json` that the page needs. ``repeated`` lists scenarios taken from a later run."""

    run: RunIdentity
    results: list[Result]
    repeated: dict[str, RunIdentity] = {}


class Component(NamedTuple):
    """One section of the page.

    ``prefixes`` match scenario names or a target name. The component without prefixes gets the remaining scenarios.
    """

    title: str
    prefixes: tuple[str, ...]
    limits: str


COMPONENTS: Final = (
    Component(
        "Virtual machines",
        ("vm-", "service-restart"),
        "Some of these scenarios have a [restart delay](../standalone/lab.md#cables-switches-and-the-ups) "
        "of 0 s. By default, a silent host's VMs restart 15 s later, unless it has two links.\n\n"
        "**Not survived**: a VM whose disk has a single replica stalls until its storage server is back "
        "(`plasma vm show` warns about this). If two hosts fail at once, their VMs restart on other hosts as far as "
        "capacity allows, and the rest wait.\n\n"
        "**What to do**: [replace a failed disk](../cluster/pools-and-drives.md). "
        "Start a failed host when it is repaired; without automatic repair, move VMs back yourself "
        "(`plasma host undrain --bring-back`, `plasma host balance`). If the host is permanently lost, run "
        "`plasma host remove`. [More](failure-behaviour.md)",
    ),
    Component(
        "The whole cluster",
        (
            "cluster-shutdown",
            "cluster-ups",
            "cluster-upgrade",
            "cluster-upgrade-previous",
            "cluster-links",
            "cluster-scale",
            "cluster-overload",
            "vm-why-slow",
            "cluster-acceptance",
            "cluster-storm",
            "cluster-year",
            "cluster-full",
            _PARTIAL_FAILURES,
            "disaster-recovery",
            "site-loss",
        ),
        "**Not survived**: if all disks are lost, so is everything written since the last backup.\n\n"
        "**What to do**: [restore the cluster](../protect/disaster-recovery.md).",
    ),
    Component(
        "ChainFire (cluster store)",
        (),
        "**Not survived**: loss of quorum. Writes fail until quorum is restored; no acknowledged write is lost.\n\n"
        "**What to do**: while quorum holds, only restart the members that exited. If a member is permanently lost, "
        "run `plasma chainfire member remove` and join a new one. If quorum is permanently lost, run "
        "`plasma chainfire recover` on the survivor, or restore [a backup](../protect/disaster-recovery.md). "
        "[More](../standalone/chainfire.md)",
    ),
    Component(
        "LightningStor (object storage)",
        ("lightningstor",),
        "**Not survived**: no requests are served while two of three hosts or the cluster store are down. Objects may "
        "be lost if two disks fail permanently before healing has finished.\n\n"
        "**What to do**: restart the host. After replacing a failed disk, run `plasma drive replaced DIR`. "
        "[More](../data/objects.md)",
    ),
    Component(
        "FlareDB (metrics)",
        ("flaredb",),
        "**Not survived**: a region with two of its three stores down accepts no samples and answers no queries. If "
        "both stores are permanently lost, run `plasma flaredb salvage` on the third, or restore a backup.\n\n"
        "**What to do**: restart the host. After replacing a failed disk, run `plasma drive replaced DIR`. "
        "[More](../data/metrics.md)",
    ),
    Component(
        "PrismNet (virtual networks)",
        ("prismnet",),
        "**Not survived**: if the cluster store or the OVN databases lose quorum, traffic keeps flowing but changes "
        "are not applied, so a VM that starts or migrates has no network. NAT connections may break when their gateway "
        "fails.\n\n"
        "**What to do**: restart the host. If it is permanently lost, run `plasma network remove-host`; if two hosts "
        "are, run `plasma network rebuild`. [More](failure-behaviour.md)",
    ),
    Component(
        "IAM",
        ("iam-",),
        "**Not survived**: a service rejects all requests if it starts while the cluster store is down, or has not "
        "reached the store for 24 hours.\n\n"
        "**What to do**: start an IAM server on any host; the servers are stateless. "
        "[More](failure-behaviour.md)",
    ),
    Component(
        "Leader election on PostgreSQL",
        ("val13",),
        "**Not survived**: loss of the only PostgreSQL server. There is no leader until a standby is promoted.\n\n"
        "**What to do**: restart PostgreSQL or promote a standby. Elections resume automatically, with higher epochs. "
        "[More](../standalone/election.md)",
    ),
    Component(
        "Kubernetes and Patroni",
        ("kubernetes", "patroni"),
        "Both run unmodified, with [ChainFire in place of etcd](../standalone/replace-etcd.md).",
    ),
)


def read_report(path: Path) -> RunReport:
    """Read a `report.json` or the output of `encode_facts`, or raise `UnreadableEvidence`."""
    with reported_as(UnreadableEvidence, f"{path} is not a lab report", OSError, msgspec.MsgspecError):
        return msgspec.json.decode(path.read_bytes(), type=RunReport)


def result_label(result: Result) -> str:
    """Name a result unambiguously, because some scenarios run on several targets."""
    return f"{result.scenario} ({result.target})"


def with_later(report: RunReport, later: RunReport) -> RunReport:
    """Merge in the results of a later run, which replace those of the same scenarios, and record which they are."""
    results = {(result.target, result.scenario): result for result in (*report.results, *later.results)}
    known = {result.target for result in report.results}
    replaced = {result_label(each) for each in later.results}
    repeated = {name: run for name, run in report.repeated.items() if name not in replaced} | {
        each.scenario if each.target in known else each.target: later.run for each in later.results
    }
    return RunReport(run=report.run, results=[*results.values()], repeated=repeated)


def encode_facts(report: RunReport) -> bytes:
    """Encode only the data that the page needs, which is small enough to keep in the repository."""
    results = []
    for result in report.results:
        if not result.reference:
            names = [*_main(result), *(name for name in result.distributions if OF_FAULT in name)]
            kept = {name: [round(value, 1) for value in result.distributions[name]] for name in names}
            results.append(msgspec.structs.replace(result, distributions=kept, checks=_partial_failures(result)))
    return msgspec.json.format(msgspec.json.encode(msgspec.structs.replace(report, results=results)), indent=1) + b"\n"


def render_page(report: RunReport) -> str:
    results = [result for result in report.results if not result.reference]
    run = report.run
    release = f", which measured release {run.plasmacloud}" if run.plasmacloud else ""
    passed = sum(result.verdict is Verdict.PASS for result in results)
    text = (
        "# Measured failures\n\n"
        f"`plasma lab docs` generated this page from {run}{release}. In the tables, {passed} of {len(results)} "
        "scenarios passed. [The lab](../standalone/lab.md) ran all machines, guests and clients on one "
        f"computer{_cpus(run)}. `plasma lab run SCENARIO` repeats a row. If the name appears in several tables, add "
        "`--target lightningstor` or `--target flaredb` for those components.\n\n"
        "Each time is the median, followed by the maximum and the number of measurements. An "
        "[outage](../standalone/lab.md#outage-rto) lasts until the next acknowledged write, so for a VM "
        "it includes the guest's boot. A *tick* is one write of a [test guest](../standalone/lab.md#built-in-guests).\n"
    )
    if report.repeated:
        text += "\nSome rows come from [other runs](#results-from-other-runs).\n"
    for component in COMPONENTS:
        own = [result for result in results if _component(result) is component]
        if own:
            text += f"\n## {component.title}\n\n{_table(own)}\n{component.limits}\n"
    for target in dict.fromkeys(result.target for result in results if _component(result) is None):
        own = [result for result in results if result.target == target and _component(result) is None]
        text += f"\n## Target `{_plain(target)}`\n\n{_table(own)}"
    omitted = run.coverage.omitted if run.coverage else []
    if untested := [each for each in omitted if report.repeated.keys().isdisjoint(each.name.split("/"))]:
        text += "\n## Not tested\n\n" + "".join(f"- {_plain(str(each))}\n" for each in untested)
    if report.repeated:
        text += f"\n## Results from other runs\n\n{_other_runs(report)}"
    return text


def render_faults(report: RunReport) -> str:
    """Render a Markdown table with the median and maximum times of each fault that was measured separately."""
    faults: dict[str, dict[str, list[float]]] = {}
    for result in report.results:
        for name, values in result.distributions.items():
            fault, _, metric = name.partition(OF_FAULT)
            if metric:
                faults.setdefault(fault, {}).setdefault(metric, []).extend(values)
    metrics = in_order(metric for times in faults.values() for metric in times)
    rows = [["fault", "trials", *map(metric_label, metrics)], ["---"] * (2 + len(metrics))]
    for fault, times in faults.items():
        cells = {metric: f"{summarize(each).p50:.0f} / {max(each):.0f}" for metric, each in times.items()}
        rows.append([f"`{_plain(fault)}`", str(max(map(len, times.values()))), *(cells.get(it, "-") for it in metrics)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def render_partial_failures(report: RunReport) -> str:
    """Render a Markdown table with each case of the scenario ``partial-failures``."""
    cases = (check for result in report.results for check in _partial_failures(result))
    rows = (f"| `{_plain(case.name)}` | {case.verdict.value} | {_plain(case.measured)} |\n" for case in cases)
    return "| case | verdict | measured |\n|---|---|---|\n" + "".join(rows)


def _cpus(run: RunIdentity) -> str:
    return f" with {run.cpu_count} CPUs ({run.cpu_model})" if run.cpu_count and run.cpu_model else ""


def _other_runs(report: RunReport) -> str:
    """List each other run with its scenarios. Its computer is named if it differs, because the times depend on it."""
    scenarios: dict[str, list[str]] = {}
    for scenario, run in report.repeated.items():
        computer = f", on a computer{_cpus(run)}" if _cpus(run) not in ("", _cpus(report.run)) else ""
        scenarios.setdefault(f"{run}{computer}", []).append(f"`{scenario}`")
    text = ""
    for source, (*others, last) in scenarios.items():
        subject = f"{', '.join(others)} and {last} come" if others else f"{last} comes"
        text += f"- {subject} from {source}.\n"
    return text


def _partial_failures(result: Result) -> list[Check]:
    return [check for check in result.checks if result.scenario == _PARTIAL_FAILURES and check.name != "completed"]


def _component(result: Result) -> Component | None:
    for component in COMPONENTS:
        if result.scenario.startswith(component.prefixes or ("\0",)) or result.target in component.prefixes:
            return component
    if result.target != "chainfire":
        return None
    return next(component for component in COMPONENTS if not component.prefixes)


def _table(results: Sequence[Result]) -> str:
    rows = ["| scenario | fault and requirement | times | acknowledged writes lost |", "|---|---|---|---|"]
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
        said.append(f"{metric_label(name)} {_seconds(summary.p50)}{most} ({summary.n})")
    return "; ".join(said) or "-"


def _main(result: Result) -> list[str]:
    """Return the scenario's main distribution, which is the first that is not an outage phase or write latency.

    For a Linux guest, the times until its VM runs and its client is served again are returned as well, and so
    is the stall of other hosts' guests.
    """
    names = [name for name in in_order(result.distributions) if result.distributions[name]]
    main = [name for name in names if name not in (*PARTS, "write_ms")][:1]
    return [name for name in names if name in (*main, "running_ms", "client_ms", "others_ms")]


def _seconds(value_ms: float) -> str:
    return f"{value_ms:.0f} ms" if value_ms < 1000 else f"{value_ms / 1000:.1f} s"


def _plain(text: str) -> str:
    """Escape text for a Markdown table cell."""
    return text.replace("|", "\\|").replace("\n", " ")
