"""Manual failover: check the preconditions, resign, and wait for another node to take over."""

import asyncio
import contextlib
import time
from typing import Any

from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import Problem, ProblemOutcome
from plasmacloud.election.errors import ElectionUnavailable
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.server.http_models import FailoverAnswer
from plasmacloud.election.server.http_problems import (
    ELECTIONS_HELD,
    LAG_CRITICAL,
    NO_CONTENDER,
    NOT_LEADER,
    QUORUM_LOST,
    UNFINISHED,
)
from plasmacloud.election.server.quorum import Health, Verdict
from plasmacloud.election.server.service import ElectionService

STAND_BACK_S = 2.0
"""How long the old leader refrains from contending, and the caller waits for a successor.

The old leader then contends again, so that the election is not left without a leader.
"""

_POLL_S = 0.005
_QUERY_S = 1.0
_STATE_SQL = "SELECT timeline, epoch, holder_id FROM leadership_state WHERE election = $1"

log = get_logger("election")


def refuse(verdict: Verdict, *, others: int, force: bool) -> Problem | None:
    """Return the reason to refuse a failover, or None. ``others`` is the number of other live participants.

    ``force`` does not override a lost quorum, because no node can take over without the database.
    """
    if verdict.health is Health.LOST:
        return Problem(
            QUORUM_LOST, "; ".join(verdict.reasons), hint="no node could take over; repair the database first"
        )
    if force:
        return None
    if verdict.lag_critical:
        return Problem(LAG_CRITICAL, "; ".join(verdict.reasons), hint="wait for the replica to catch up, or use force")
    if others == 0:
        return Problem(NO_CONTENDER, "no other node of this election is alive", hint="start another node, or use force")
    return None


async def fail_over(service: ElectionService, *, force: bool) -> FailoverAnswer:
    """Resign leadership and wait for another node's epoch. A refusal or timeout raises `Problem`."""
    before = service.leadership
    if not before.leads or before.epoch is None:
        raise not_leader(service)
    if service.watch.pause is not None:
        raise Problem(
            ELECTIONS_HELD, f"elections are held off by {service.watch.pause.operator}: no node could take over"
        )
    if not force:
        await _until_somebody_waits(service)
    refusal = refuse(service.watch.judge.verdict, others=service.live_peers(), force=force)
    if refusal is not None:
        raise refusal
    began_s = time.monotonic()
    service.watch.stands_back_until_s = began_s + STAND_BACK_S
    if not await service.candidate.resign(STAND_BACK_S):
        raise Problem(NOT_LEADER, "leadership was lost before this node could resign", leader="", leader_url="")
    overdue = False
    while not overdue:
        # The last query starts after the deadline, so that a stall of this process cannot hide a successor.
        overdue = time.monotonic() - began_s >= STAND_BACK_S
        found = await _newest(service)
        if found is not None and found[0] > before.epoch and found[1] not in ("", before.node_id):
            took_ms = (time.monotonic() - began_s) * 1000
            return FailoverAnswer(before.node_id, found[1], str(before.epoch), str(found[0]), took_ms=round(took_ms, 3))
        await asyncio.sleep(_POLL_S)
    raise Problem(
        UNFINISHED,
        f"{before.node_id} resigned, but no node took over within {STAND_BACK_S:g} s",
        hint=f"{before.node_id} is contending again; see plasma ha status",
        outcome=ProblemOutcome.UNKNOWN,
    )


async def _until_somebody_waits(service: ElectionService) -> None:
    """Wait briefly until another live node is contending.

    A node that has just handed over leadership does not contend for a moment, and resigning then would leave no leader.
    """
    if service.waiting_candidates() or not service.live_peers():
        return
    log.info("failover is waiting for another node to contend")
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(STAND_BACK_S + 4 * service.config.monitor_interval_s):
            while service.live_peers() and not service.waiting_candidates():
                await service.watch.next_probe()


def not_leader(service: ElectionService) -> Problem:
    """Return the not-leader error, with the leader's ID and URL if they are known."""
    leadership = service.leadership
    url = service.leader_url()
    if leadership.leader_id:
        where = f" at {url}" if url else ""
        return Problem(
            NOT_LEADER,
            f"{leadership.leader_id} leads{where}, not this node",
            leader=leadership.leader_id,
            leader_url=url,
        )
    return Problem(NOT_LEADER, "no leader is known", leader="", leader_url="", hint="try again in a moment")


async def _newest(service: ElectionService) -> tuple[Epoch, str] | None:
    """Return the newest epoch and its holder, or None if the backend did not provide them."""
    election = service.config.election
    if not service.config.on_postgres:
        known = service.leadership
        return (known.epoch, known.leader_id) if known.epoch is not None else None

    async def read(connection: Any) -> Any:
        return await connection.fetchrow(_STATE_SQL, election)

    try:
        row = await service.database.run(read, timeout_s=_QUERY_S)
    except (ElectionUnavailable, TimeoutError, OSError):
        return None
    return (Epoch(row["timeline"], row["epoch"]), row["holder_id"]) if row is not None else None
