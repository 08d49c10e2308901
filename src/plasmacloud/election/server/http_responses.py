"""Builders for the response bodies of the election server's HTTP API."""

import time
from datetime import UTC, datetime

from plasmacloud import __version__
from plasmacloud.election.server.http_models import (
    NodeAnswer,
    QuorumAnswer,
    ReadyAnswer,
    ReplicaAnswer,
    StatusAnswer,
    TransitionAnswer,
)
from plasmacloud.election.server.service import ElectionService, public_url


def status_answer(service: ElectionService) -> StatusAnswer:
    leadership, verdict = service.leadership, service.watch.judge.verdict
    epoch, pause = leadership.epoch, service.watch.pause
    return StatusAnswer(
        node_id=service.config.node_id,
        role=leadership.role.value,
        leader_id=leadership.leader_id,
        epoch=str(epoch) if epoch is not None else None,
        epoch_number=epoch.number if epoch is not None else None,
        since=datetime.fromtimestamp(leadership.since, UTC) if leadership.since else None,
        quorum_health=verdict.health.value,
        write_ready=verdict.write_ready,
        backend=public_url(service.config.backend),
        election=service.config.election,
        uptime_s=round(time.monotonic() - service.started_s, 3),
        version=__version__,
        url=service.config.advertise,
        instance=service.watch.presence.instance,
        held=f"by {pause.operator}: {pause.reason}" if pause else None,
    )


def quorum_answer(service: ElectionService) -> QuorumAnswer:
    verdict, watch = service.watch.judge.verdict, service.watch
    return QuorumAnswer(
        quorum_health=verdict.health.value,
        write_ready=verdict.write_ready,
        read_ready=verdict.read_ready,
        reasons=list(verdict.reasons),
        sync_replicas=verdict.sync_replicas,
        min_sync_replicas=service.config.limits.min_sync_replicas,
        max_lag_bytes=service.config.limits.max_lag_bytes,
        replicas=[ReplicaAnswer(r.name, r.state, r.sync_state, r.lag_bytes, r.lag_ms) for r in verdict.replicas],
        checked_at=watch.checked_at,
        transitions=[TransitionAnswer(t.at, t.before.value, t.after.value, t.reason) for t in watch.transitions],
    )


def node_answers(service: ElectionService) -> list[NodeAnswer]:
    """Return all past and present participants, as of the monitor's last probe."""
    return [
        NodeAnswer(c.node_id, c.url, c.role, c.epoch, service.is_alive(c), round(c.age_s, 3))
        for c in service.watch.participants
    ]


def leader_ready(service: ElectionService) -> ReadyAnswer:
    leadership = service.leadership
    known = f"{leadership.leader_id} leads" if leadership.leader_id else "no leader is known"
    reasons = [] if leadership.leads else [f"this node is a {leadership.role.value}: {known}"]
    return ReadyAnswer(leadership.leads, service.config.node_id, reasons)


def read_ready(service: ElectionService) -> ReadyAnswer:
    """Report whether the database is readable."""
    verdict = service.watch.judge.verdict
    return ReadyAnswer(verdict.read_ready, service.config.node_id, [] if verdict.read_ready else list(verdict.reasons))


def write_ready(service: ElectionService) -> ReadyAnswer:
    """Report whether a guarded write would be accepted: this node is the leader and the database accepts writes."""
    verdict, leader = service.watch.judge.verdict, leader_ready(service)
    reasons = leader.reasons + ([] if verdict.write_ready else list(verdict.reasons))
    return ReadyAnswer(not reasons, service.config.node_id, reasons)
