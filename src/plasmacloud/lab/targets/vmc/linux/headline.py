"""Builds the first line of a run's summary, which says how a VM and its data survived."""

from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.statistics import summarize

_LINUX = "Linux VM", "SQLite committed", "transaction"
_TICKER = "ticker VM", "wrote", "write"
_FAILURES = {"cold-data": "DATA VOLUME DAMAGED", "snapshot": "SNAPSHOT DAMAGED", "resync": "NEEDLESS FULL RESYNC"}


def headline(judgement: ScenarioResult, fault: str) -> str:
    """Describe the result, claiming only what passed."""
    verdicts = {check.name: check.verdict for check in judgement.checks}
    guest, wrote, unit = _LINUX if "e2fsck" in verdicts else _TICKER
    running, writing = judgement.distributions.get("running_ms"), judgement.distributions.get("rto_ms")
    if not running and verdicts.get("running") is not Verdict.FAIL:
        return ""
    parts = [f"{fault}: the {guest} " + (f"ran again after {_median(running)}" if running else "NEVER RAN AGAIN")]
    if writing:
        parts[0] += f" and {wrote} again after {_median(writing)}"
        parts[0] += f" (medians of {len(writing)})" if len(writing) > 1 else ""
    if served := judgement.distributions.get("client_ms"):
        parts.append(f"its network client was served again after {_median(served)}")
    elif verdicts.get("client") is Verdict.FAIL:
        parts.append("ITS NETWORK CLIENT WAS NEVER SERVED AGAIN")
    if running and Verdict.FAIL in (verdicts.get("running"), verdicts.get("rto"), verdicts.get("client")):
        parts.append("RECOVERY WAS TOO SLOW OR FAILED")
    if Verdict.FAIL in (verdicts.get("one-writer"), verdicts.get("runs-once")):
        parts.append("TWO INSTANCES RAN")
    if verdicts.get("rpo") is Verdict.PASS:
        parts.append(f"none of {judgement.read_back:,} acknowledged {unit}s lost")
    elif judgement.lost:
        parts.append(f"{judgement.lost:,} ACKNOWLEDGED {unit.upper()}S LOST")
    inspected = {verdicts.get("integrity-check"), verdicts.get("e2fsck")}
    if inspected == {Verdict.PASS}:
        parts.append("database and file system intact")
    elif Verdict.FAIL in inspected:
        parts.append("DATABASE OR FILE SYSTEM DAMAGED")
    parts += [text for name, text in _FAILURES.items() if verdicts.get(name) is Verdict.FAIL]
    return "; ".join(parts)


def _median(values_ms: list[float]) -> str:
    median_ms = summarize(values_ms).p50
    return f"{median_ms / 1e3:.1f} s" if median_ms >= 1000 else f"{median_ms:.0f} ms"
