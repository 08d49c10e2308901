"""The first sentence of a run's summary: what became of a VM whose host was lost. Pure."""

from typing import TYPE_CHECKING

from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.statistics import summarize

if TYPE_CHECKING:
    from plasmacloud.lab.engine.result import Judgement


def headline(judgement: "Judgement", fault: str, *, place: str = "elsewhere") -> str:
    """``fault``: what befell the host; ``place``: where its VMs had to tick.

    Says no more than was shown: what did not pass is left out, or named.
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
        parts.append("TOO LATE, OR NOT ALWAYS")
    if verdicts.get("one-writer") is Verdict.PASS and verdicts.get("runs-once") is Verdict.PASS:
        parts.append("never a second copy")
    elif Verdict.FAIL in (verdicts.get("one-writer"), verdicts.get("runs-once")):
        parts.append("A SECOND COPY RAN")
    if verdicts.get("rpo") is Verdict.PASS:
        parts.append("no acknowledged tick lost")
    elif judgement.lost:
        parts.append(f"{judgement.lost} ACKNOWLEDGED TICKS LOST")
    return "; ".join(parts)
