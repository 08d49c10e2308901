"""Base class and report helpers for the suites that run election servers on a private PostgreSQL."""

from collections.abc import Mapping, Sequence

import msgspec

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.suite import Suite
from plasmacloud.postgres import find_usable
from plasmacloud.verify.checks import Check
from plasmacloud.verify.statistics import Summary

WRITES_PER_S = 100
OP_TIMEOUT_MS = 500
CLIENTS = 60


class ElectionSuite(Suite):
    """A validation suite for two election servers on PostgreSQL."""

    target = "election"
    target_is = "leader election on PostgreSQL"

    def missing(self) -> str | None:
        try:
            find_usable()
        except ConfigError as error:
            return f"{error} ({error.hint})"
        return None

    def missing_for(self, request: RunRequest) -> str | None:
        return self.missing() if request.postgres is None else None

    def make_plan(
        self,
        request: RunRequest,
        ports: Sequence[int],
        nodes: int,
        options: Mapping[str, str],
        *,
        shortened: str = "",
    ) -> ScenarioPlan:
        """Build the plan of an election suite. ``options`` are added to the common options (ports and programs)."""
        return self.new_plan(
            request,
            f"plasmacloud {__version__} on {find_usable(request.postgres)}",
            Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=1500),
            nodes=nodes,
            clients=CLIENTS,
            rate_per_s=min(WRITES_PER_S, request.rate_per_s or WRITES_PER_S),  # A higher rate is meant for the stores.
            op_timeout_ms=OP_TIMEOUT_MS,
            shortened=shortened,
            options={"ports": " ".join(map(str, ports)), "postgres": str(request.postgres or ""), **options},
        )


def report_json(report: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n"


def count_writes(judgement: ScenarioResult) -> dict[str, int]:
    return {
        "acknowledged": judgement.acknowledged,
        "refused": judgement.refused,
        "unknown": judgement.unknown,
        "lost": judgement.lost,
    }


def times_text(summaries: Mapping[str, Summary], width: int) -> list[str]:
    """Format each distribution of milliseconds as one line of text."""
    lines = []
    for name, each in summaries.items():
        star = "*" if each.p99_is_maximum else ""
        figures = f"n {each.n}  min {each.minimum:.0f}  p50 {each.p50:.0f}  p99 {each.p99:.0f}{star}"
        lines.append(f"  {name:<{width}}  {figures}  max {each.maximum:.0f}")
    if any(each.p99_is_maximum for each in summaries.values()):
        lines.append("  * below 100 trials the nearest-rank p99 is the maximum")
    return lines


def check_text(check: Check, width: int) -> list[str]:
    head = f"{check.name:<{width}}  {check.verdict.value:<12}  {check.measured}  ({check.threshold})"
    return [head, *(f"          {finding}" for finding in check.findings)]
