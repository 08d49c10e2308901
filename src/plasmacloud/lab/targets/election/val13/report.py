"""Builds ``val13-report.txt`` and ``val13-report.json``, which VAL13 requires in addition to the lab's report.

Both are derived from the run's result, and therefore from the evidence.
"""

import msgspec

from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.targets.election.scenarios import count_writes, times_text
from plasmacloud.lab.targets.election.val13 import names
from plasmacloud.lab.targets.election.val13.verdict import GATE_C, gate_c, rule
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.statistics import Summary, summarize

_TIMES = ("failover_term_ms", "failover_kill_ms", "rto_term_ms", "rto_kill_ms")


class ReportedCheck(msgspec.Struct, frozen=True):
    """The result of one of the ten checks."""

    id: str
    name: str
    verdict: Verdict
    measured: str
    threshold: str
    findings: tuple[str, ...]


class GateC(msgspec.Struct, frozen=True):
    """The result of Gate C, which depends on checks 03, 09 and 04."""

    passed: bool
    reads: dict[str, Verdict]


class Val13Report(msgspec.Struct, frozen=True):
    """The contents of ``val13-report.json``.

    ``verdict`` is the verdict of the ten checks, or that of ``also_checked`` if it is worse. Times are in milliseconds:
    ``failover_*`` runs from the signal to the line in the follower's log, and ``rto_*`` is a client's longest time
    without an acknowledged write.
    """

    verdict: Verdict
    verdict_of_the_ten: Verdict
    reason: str
    interrupted: bool
    gate_c: GateC
    checks: list[ReportedCheck]
    also_checked: list[Check]
    times: dict[str, list[float]]
    summaries: dict[str, Summary]
    writes: dict[str, int]
    target_version: str


def make_report(judgement: ScenarioResult) -> Val13Report:
    by_title = {check.name: check for check in judgement.checks}
    titles = {identifier: names.check_title(identifier) for identifier in names.CHECKS}
    ten = {identifier: by_title[title] for identifier, title in titles.items()}
    verdicts = {identifier: check.verdict for identifier, check in ten.items()}
    ruling = rule(verdicts)
    others = [check for check in judgement.checks if check.name not in titles.values()]
    worse = [f"{check.name} ({check.verdict.value})" for check in others if check.verdict is not Verdict.PASS]
    reason = f"{ruling.reason}; beside the ten: {', '.join(worse)}" if worse else ruling.reason
    times = {name: judgement.distributions[name] for name in _TIMES if judgement.distributions.get(name)}
    return Val13Report(
        verdict=judgement.verdict,
        verdict_of_the_ten=ruling.verdict,
        reason=reason,
        interrupted=judgement.interrupted,
        gate_c=GateC(gate_c(verdicts), {identifier: verdicts[identifier] for identifier in GATE_C}),
        checks=[
            ReportedCheck(each, names.CHECKS[each], check.verdict, check.measured, check.threshold, check.findings)
            for each, check in ten.items()
        ],
        also_checked=others,
        times=times,
        summaries={name: summarize(values) for name, values in times.items()},
        writes=count_writes(judgement),
        target_version=judgement.target_version,
    )


def report_text(report: Val13Report) -> str:
    """Format the report as text: one line per check, the times, Gate C and the verdict."""
    lines = ["VAL13: HA failover validation of leader election", report.target_version, ""]
    for check in report.checks:
        lines.append(f"{check.id}  {check.name:<28}  {check.verdict.value:<12}  {check.measured}  ({check.threshold})")
        lines += [f"          {finding}" for finding in check.findings]
    lines += ["", "beside the ten:"]
    for other in report.also_checked:
        lines.append(f"  {other.name:<22}  {other.verdict.value:<12}  {other.measured}  ({other.threshold})")
        lines += [f"          {finding}" for finding in other.findings]
    lines += [
        "",
        "times in ms (failover: signal to log line; rto: a client's longest time without an acknowledged write)",
    ]
    lines += times_text(report.summaries, 18)
    writes = ", ".join(f"{count:,} {name}" for name, count in report.writes.items())
    gate = ", ".join(f"{each} {verdict.value}" for each, verdict in report.gate_c.reads.items())
    lines += ["", f"writes    {writes}", f"Gate C    {'PASS' if report.gate_c.passed else 'FAIL'}  ({gate})"]
    verdict = f"{report.verdict.value}{' (INTERRUPTED)' if report.interrupted else ''}"
    lines.append(f"verdict   {verdict}: {report.reason}")
    return "\n".join(lines) + "\n"
