"""Builds the first sentence of a run's summary, which says how the VMs of a failed host recovered."""

from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.statistics import summarize


def headline(judgement: ScenarioResult, fault: str, *, place: str = "elsewhere") -> str:
    """Return the headline. ``fault`` names the fault, and ``place`` says where the VMs had to resume.

    The headline claims only what passed. The release compatibility tests match "ticked elsewhere after N s".
    """
    verdicts = {check.name: check.verdict for check in judgement.checks}
    times = judgement.distributions.get("rto_ms")
    if not times:
        return f"{fault}: its VM never ticked {place}" if verdicts.get("rto") is Verdict.FAIL else ""
    summary = summarize(times)
    parts = [f"{fault}: its VM ticked {place} after {summary.p50 / 1e3:.1f} s"]
    if summary.n > 1:
        parts[0] += f" (p50 of {summary.n}), {summary.maximum / 1e3:.1f} s at most"
    if verdicts.get("rto") is Verdict.FAIL:
        parts.append("RECOVERY WAS TOO SLOW OR FAILED")
    if verdicts.get("one-writer") is Verdict.PASS and verdicts.get("runs-once") is Verdict.PASS:
        parts.append("never two instances")
    elif Verdict.FAIL in (verdicts.get("one-writer"), verdicts.get("runs-once")):
        parts.append("TWO INSTANCES RAN")
    if verdicts.get("rpo") is Verdict.PASS:
        parts.append("no acknowledged write lost")
    elif judgement.lost:
        parts.append(f"{judgement.lost} ACKNOWLEDGED WRITES LOST")
    return "; ".join(parts)
