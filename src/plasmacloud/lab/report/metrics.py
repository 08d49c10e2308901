"""What the distributions of a report are called, and in which order they are shown."""

from collections.abc import Iterable

_WORDS = {
    "rto_ms": "outage (RTO)",
    "running_ms": "VM running again",
    "detect_ms": "noticed",
    "fence_ms": "fenced",
    "place_ms": "started",
    "boot_ms": "booted",
    "elect_ms": "elected",
    "serve_ms": "serving",
    "rto_term_ms": "outage, SIGTERM",
    "rto_kill_ms": "outage, SIGKILL",
    "rto_stop_ms": "outage, SIGSTOP",
    "rto_partition_ms": "outage, partition",
    "rto_overtaken_ms": "outage, overtaken",
    "rto_primary_lost_ms": "outage, primary lost",
    "takeover_stop_ms": "takeover, SIGSTOP",
    "takeover_partition_ms": "takeover, partition",
    "failover_term_ms": "log line, SIGTERM",
    "failover_kill_ms": "log line, SIGKILL",
    "gateway_ms": "gateway failover",
    "change_ms": "new rule effective",
    "interruption_ms": "interruption",
    "own_host_ms": "VMs of that host",
    "return_ms": "gateway's return",
    "storm_gap_ms": "longest gap",
    "back_ms": "all works again",
    "gap_ms": "longest time without a tick",
    "agent_ms": "new agent",
    "resume_ms": "resumption",
    "resume_pg_stop_ms": "resumption, database stopped",
    "resume_pg_kill_ms": "resumption, database killed",
    "resume_standby_ms": "resumption, standby back",
    "resume_promoted_ms": "resumption, promoted",
    "refusal_ms": "refusal",
    "old_copy_ms": "old copy ended",
    "step_down_ms": "stepping down",
    "converge_ms": "convergence",
    "voters_ms": "three voters",
    "recover_ms": "recovery",
    "rejoin_ms": "rejoin",
    "formation_ms": "formation",
    "switchover_ms": "switchover",
    "news_ms": "longest time without news",
    "event_ms": "from write to event",
    "overtime_ms": "keys there after their TTL",
    "late_ms": "keys there too long",
    "renewal_ms": "renewal of a lease",
    "write_ms": "write latency",
}
PARTS = ("detect_ms", "fence_ms", "place_ms", "boot_ms", "elect_ms", "serve_ms")
"""Of an outage."""
OF_FAULT = ":_"
"""Between the name of a fault and that of a distribution which is of that fault alone."""


def metric_words(metric: str) -> str:
    """What a distribution is called; an unknown one by its own name."""
    return _WORDS.get(metric, metric.removesuffix("_ms").replace("_", " "))


def in_order(metrics: Iterable[str]) -> list[str]:
    """The known ones as they belong together, then the others as they came."""
    found = list(dict.fromkeys(metrics))
    return [metric for metric in _WORDS if metric in found] + [metric for metric in found if metric not in _WORDS]
