"""Builds ``val13x-report.txt`` and ``val13x-report.json``, which supplement the lab's report."""

import msgspec

from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.targets.election.scenarios import check_text, count_writes, times_text
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.verify.checks import Check, Verdict
from plasmacloud.verify.statistics import Summary, summarize


class Val13xReport(msgspec.Struct, frozen=True):
    """The contents of ``val13x-report.json``. The ``times`` are in milliseconds:

    - ``rto_*``: a client's longest time without an acknowledged write.
    - ``takeover_*``: from the fault to the first write in a newer epoch.
    - ``step_down_ms``: from a partition until the leader stepped down.
    - ``resume_pg_*``: from the database accepting connections again to the first acknowledged write.
    - ``resume_standby_ms`` and ``resume_promoted_ms``: the same, from the standby's restart or promotion.
    """

    verdict: Verdict
    interrupted: bool
    scenarios: list[Check]
    also_checked: list[Check]
    times: dict[str, list[float]]
    summaries: dict[str, Summary]
    writes: dict[str, int]
    target_version: str


def make_report(judgement: ScenarioResult) -> Val13xReport:
    titles = {names.title(name) for name in names.SCENARIOS}
    times = {name: values for name, values in judgement.distributions.items() if values and name != "write_ms"}
    return Val13xReport(
        verdict=judgement.verdict,
        interrupted=judgement.interrupted,
        scenarios=[check for check in judgement.checks if check.name in titles],
        also_checked=[check for check in judgement.checks if check.name not in titles],
        times=times,
        summaries={name: summarize(values) for name, values in times.items()},
        writes=count_writes(judgement),
        target_version=judgement.target_version,
    )


def report_text(report: Val13xReport) -> str:
    lines = ["VAL13X: extended validation of leader election", report.target_version, ""]
    for check in report.scenarios:
        lines += check_text(check, 38)
    lines += ["", "over the whole run:"]
    for check in report.also_checked:
        lines += check_text(check, 38)
    lines += ["", "times in ms"]
    lines += times_text(report.summaries, 26)
    writes = ", ".join(f"{count:,} {name}" for name, count in report.writes.items())
    lines += ["", f"writes    {writes}"]
    lines.append(f"verdict   {report.verdict.value}{' (INTERRUPTED)' if report.interrupted else ''}")
    return "\n".join(lines) + "\n"
