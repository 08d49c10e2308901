"""The display names and display order of the distributions in a report."""

from collections.abc import Iterable

_WORDS = {
    "rto_ms": "outage (RTO)",
    "rpo_ms": "age of the VM's backup (RPO)",
    "metrics_rto_ms": "outage of metrics (RTO)",
    "metrics_rpo_ms": "unreplicated metrics (RPO)",
    "objects_rto_ms": "outage of objects (RTO)",
    "objects_rpo_ms": "unreplicated objects (RPO)",
    "running_ms": "VM running again",
    "writing_ms": "writing again after the network's return",
    "others_ms": "stall on other hosts",
    "detect_ms": "detected",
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
    "uplink_ms": "silent uplink replaced",
    "change_ms": "new rule effective",
    "interruption_ms": "interruption",
    "own_host_ms": "VMs of that host",
    "return_ms": "gateway's return",
    "storm_gap_ms": "longest gap",
    "reboot_ms": "reboot of a host",
    "back_ms": "full recovery",
    "gap_ms": "longest time without a tick",
    "client_ms": "client served again",
    "agent_ms": "new agent",
    "resume_ms": "resumption",
    "resume_pg_stop_ms": "resumption, database stopped",
    "resume_pg_kill_ms": "resumption, database killed",
    "resume_standby_ms": "resumption, standby back",
    "resume_promoted_ms": "resumption, promoted",
    "refusal_ms": "refusal",
    "old_copy_ms": "old instance stopped",
    "step_down_ms": "stepping down",
    "converge_ms": "convergence",
    "voters_ms": "three voters",
    "recover_ms": "recovery",
    "rejoin_ms": "rejoin",
    "resync_ms": "replica resync",
    "formation_ms": "formation",
    "switchover_ms": "switchover",
    "news_ms": "longest time without a watch event",
    "event_ms": "from write to event",
    "overtime_ms": "key lifetime beyond TTL",
    "late_ms": "late key expiry",
    "renewal_ms": "lease renewal",
    "write_ms": "write latency",
}
PARTS = ("detect_ms", "fence_ms", "place_ms", "boot_ms", "elect_ms", "serve_ms")
"""The phases of an outage."""
OF_FAULT = ":_"
"""The separator between a fault name and a metric name, for distributions that cover only that fault."""


def metric_label(metric: str) -> str:
    """Return the display name of a distribution, derived from its key if it is unknown."""
    return _WORDS.get(metric, metric.removesuffix("_ms").replace("_", " "))


def in_order(metrics: Iterable[str]) -> list[str]:
    """Return the known metrics in display order, followed by the others in their original order."""
    found = list(dict.fromkeys(metrics))
    return [metric for metric in _WORDS if metric in found] + [metric for metric in found if metric not in _WORDS]
