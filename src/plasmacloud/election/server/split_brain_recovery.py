"""Split-brain recovery: at most one node stays leader, and all others are fenced and then disconnected.

``promote-leader`` keeps the holder of the newest epoch on the primary with the latest timeline, if its session holds
the lock, and terminates all other sessions of the election. If there is no such holder, or another node claims the same
or a later epoch, the epoch is raised. That rejects all writes guarded by older epochs, and a new election follows.

``manual-reconcile`` trusts no node. On every writable database it raises the epoch and suspends elections in one
transaction, until ``release``. Meanwhile no guarded write is accepted anywhere, and an operator can compare the data.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.problems import Problem, ProblemOutcome
from plasmacloud.base.waiting import Polling
from plasmacloud.election.epochs import channel
from plasmacloud.election.errors import ElectionError
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.participants import ElectionPause, ensure_participant_schema, read_pause
from plasmacloud.election.postgres_connect import connect, split_hosts
from plasmacloud.election.postgres_errors import diagnose
from plasmacloud.election.schema import ensure_schema
from plasmacloud.election.server.http_models import RecoverAnswer, Strategy
from plasmacloud.election.server.http_problems import BACKEND, ELECTIONS_HELD, NOTHING_TO_RECOVER
from plasmacloud.election.server.service import ElectionService
from plasmacloud.election.server.split_brain import ElectionSnapshot, Finding, HostView
from plasmacloud.election.server.split_brain_search import detect_split_brain, to_answer
from plasmacloud.election.session_names import session_names

ACT_S = 5.0
NEW_LEADER_S = 5.0
_POLL_S = 0.02
_TIMELINE = "SELECT ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint"
_END_OTHERS = """
SELECT pid, application_name, pg_terminate_backend(pid) AS ended FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid() AND pid <> ALL($2) AND application_name <> ALL($3)
  AND EXISTS (SELECT FROM unnest($1::text[]) AS prefix WHERE starts_with(application_name, prefix))
"""

log = get_logger("election")


class PromotionPlan(msgspec.Struct, frozen=True):
    """The plan for `promote-leader`. ``stays`` remains leader; if it is empty, the epoch is raised past ``above``."""

    host: HostView
    stays: str
    above: int
    why: str


def plan_promotion(snapshot: ElectionSnapshot) -> PromotionPlan | None:
    """Decide which node remains leader. Return None if no database is writable."""
    if not snapshot.primaries:
        return None
    host = snapshot.primaries[0]
    number = host.epoch.number if host.epoch is not None else 0
    claimed = [claim for claim in snapshot.claims if claim.leads and claim.node_id != host.holder_id and claim.epoch]
    highest = max((c.epoch.number for c in claimed if c.epoch), default=0)
    if not host.holder_id or not host.locked_by or host.locked_by != host.lock_pid:
        return PromotionPlan(host, "", max(number, highest), "no node holds both the newest epoch and the lock")
    if any(claim.epoch and host.epoch and claim.epoch >= host.epoch for claim in claimed):
        return PromotionPlan(host, "", max(number, highest), "another node claims the same epoch, or a later one")
    return PromotionPlan(host, host.holder_id, number, f"{host.holder_id} holds epoch {host.epoch} and the lock")


async def recover(
    service: ElectionService, strategy: Strategy, *, operator: str, reason: str, force: bool
) -> RecoverAnswer:
    """Apply a recovery strategy. A refusal or failure raises `Problem`."""
    if strategy is Strategy.RELEASE:
        return await _release(service, operator)
    snapshot, findings = await detect_split_brain(service)
    if not findings and not force:
        raise Problem(NOTHING_TO_RECOVER, "no split brain was detected", hint="use force to recover anyway")
    if not snapshot.primaries:
        raise Problem(BACKEND, "no database of this election accepts writes", hint="; ".join(snapshot.unseen) or None)
    if service.watch.pause is not None and strategy is Strategy.PROMOTE_LEADER:
        raise Problem(ELECTIONS_HELD, f"elections are held off by {service.watch.pause.operator}: release them first")
    log.warning("split brain recovery", strategy=strategy.value, operator=operator, findings=len(findings))
    if strategy is Strategy.MANUAL_RECONCILE:
        return await _pause_all(service, snapshot, findings, ElectionPause(operator, reason, ""))
    return await _promote(service, snapshot, findings, operator)


async def _promote(
    service: ElectionService, snapshot: ElectionSnapshot, findings: list[Finding], operator: str
) -> RecoverAnswer:
    plan = plan_promotion(snapshot)
    assert plan is not None, "recovery requires a writable database"
    election, actions = (
        service.config.election,
        [f"leader kept on {plan.host.host}: {plan.stays or 'none'}; {plan.why}"],
    )

    async def settle(connection: Any) -> None:
        spared = [plan.host.lock_pid] if plan.stays else []
        own = session_names(election, plan.stays) if plan.stays else []
        async with connection.transaction():
            if not plan.stays:
                epoch = await raise_by_operator(connection, election, operator, "promote-leader", above=plan.above)
                actions.append(f"raised the epoch on {plan.host.host} to {epoch}")
            actions.extend(await _end_sessions(connection, election, plan.host.host, spared, own))

    await _on_host(service, plan.host.host, settle)
    for other in snapshot.primaries[1:]:
        actions += await _fence_host(service, other, operator)
    leader, epoch = (plan.stays, plan.host.epoch) if plan.stays else await _wait_for_leader(service, plan.host.epoch)
    return RecoverAnswer(
        Strategy.PROMOTE_LEADER.value, leader, str(epoch or ""), actions, [to_answer(each) for each in findings]
    )


async def _fence_host(service: ElectionService, other: HostView, operator: str) -> list[str]:
    """Fence the guarded writes on a second writable database. The operator still has to stop it."""
    actions: list[str] = []
    election = service.config.election

    async def fence(connection: Any) -> None:
        async with connection.transaction():
            epoch = await raise_by_operator(connection, election, operator, "promote-leader: not the primary", above=0)
            actions.append(f"raised the epoch on {other.host} to {epoch}")
            actions.extend(await _end_sessions(connection, election, other.host, [], []))

    await _on_host(service, other.host, fence)
    return [*actions, f"to do: {other.host} still accepts writes: stop it, rewind it, and start it as a standby"]


async def _pause_all(
    service: ElectionService, snapshot: ElectionSnapshot, findings: list[Finding], pause: ElectionPause
) -> RecoverAnswer:
    election, actions, newest = service.config.election, [], ""

    for host in snapshot.primaries:

        async def fence(connection: Any, name: str = host.host) -> None:
            nonlocal newest
            async with connection.transaction():
                epoch = await raise_by_operator(connection, election, pause.operator, "manual-reconcile", above=0)
                await connection.execute(
                    "INSERT INTO election_holds (election, operator, reason) VALUES ($1, $2, $3) "
                    "ON CONFLICT (election) DO UPDATE SET operator = $2, reason = $3, since = clock_timestamp()",
                    election,
                    pause.operator,
                    pause.reason,
                )
                actions.append(f"raised the epoch on {name} to {epoch}, and held elections off")
                actions.extend(await _end_sessions(connection, election, name, [], []))
            newest = newest or str(epoch)

        await _on_host(service, host.host, fence)
    actions.append("to do: compare the data, then run: plasma ha split-brain release")
    return RecoverAnswer(Strategy.MANUAL_RECONCILE.value, "", newest, actions, [to_answer(each) for each in findings])


async def _release(service: ElectionService, operator: str) -> RecoverAnswer:
    election, actions = service.config.election, []
    for host, _url in split_hosts(service.config.backend):

        async def release(connection: Any, name: str = host) -> None:
            if await connection.fetchval("SELECT pg_is_in_recovery()"):
                return
            pause = await read_pause(connection, election)
            if pause is not None:
                await connection.execute("DELETE FROM election_holds WHERE election = $1", election)
                actions.append(f"released on {name}, where {pause.operator} held elections off since {pause.since}")

        try:
            await _on_host(service, host, release)
        except Problem as problem:
            actions.append(f"to do: {problem}")
    if not any(action.startswith("released") for action in actions):
        raise Problem(ELECTIONS_HELD, "elections are not held off: there is nothing to release")
    leader, epoch = await _wait_for_leader(service)
    return RecoverAnswer(Strategy.RELEASE.value, leader, str(epoch or ""), actions, [])


async def raise_by_operator(connection: Any, election: str, operator: str, why: str, *, above: int) -> Epoch:
    """Commit an unowned epoch above ``above`` and all earlier epochs, so that every guarded write is rejected."""
    async with connection.transaction(isolation="read_committed"):
        await connection.execute("LOCK TABLE leadership_state IN EXCLUSIVE MODE")
        row = await connection.fetchrow("SELECT epoch FROM leadership_state WHERE election = $1", election)
        number = max(row["epoch"] if row is not None else 0, above) + 1
        epoch = Epoch(int(await connection.fetchval(_TIMELINE)), number)
        await connection.execute("DELETE FROM election_holds WHERE election = $1", election)
        await connection.execute(
            "UPDATE leader_epochs SET resigned_at = clock_timestamp(), "
            "notes = concat_ws('; ', nullif(notes, ''), $2::text) WHERE election = $1 AND resigned_at IS NULL",
            election,
            f"fenced by {operator}: {why}",
        )
        await connection.execute(
            "INSERT INTO leader_epochs (election, epoch, timeline, holder_id, resigned_at, notes) "
            "VALUES ($1, $2, $3, '', clock_timestamp(), $4)",
            election,
            epoch.number,
            epoch.timeline,
            f"raised by {operator}: {why}",
        )
        await connection.execute(
            "UPDATE leadership_state SET timeline = $2, epoch = $3, holder_id = '', lock_pid = 0 WHERE election = $1",
            election,
            epoch.timeline,
            epoch.number,
        )
        await connection.execute("SELECT pg_notify($1, '')", channel(election))
    return epoch


async def _end_sessions(
    connection: Any, election: str, host: str, spared_pids: list[int], spared_names: list[str]
) -> list[str]:
    """Terminate the candidates' sessions on this database, except the spared ones.

    Call this in the transaction that raises the epoch. Candidates reconnect within milliseconds, so a later call could
    terminate a leader that was just elected under the next epoch. Guarded writes wait for that transaction anyway.
    """
    rows = await connection.fetch(_END_OTHERS, session_names(election), spared_pids, spared_names)
    return [f"ended session {row['pid']} of {row['application_name']} on {host}" for row in rows if row["ended"]]


async def _on_host(service: ElectionService, host: str, work: Callable[[Any], Awaitable[None]]) -> None:
    """Run ``work`` on one database host with a deadline. Failures raise `Problem`."""
    from plasmacloud.postgres.sessions import SESSION_FAILURES

    url = dict(split_hosts(service.config.backend))[host]
    connection: Any = None
    try:
        async with asyncio.timeout(ACT_S):
            limits = {"lock_timeout": str(round(ACT_S * 500))}
            connection = await connect(url, name="plasma-split-brain", timeout_s=ACT_S, settings=limits, writes=False)
            if not await connection.fetchval("SELECT pg_is_in_recovery()"):
                await ensure_schema(connection, service.config.election)
                await ensure_participant_schema(connection)
            await work(connection)
    except (ElectionError, *SESSION_FAILURES) as error:
        reason = diagnose(error, host)
        raise Problem(BACKEND, str(reason), hint=reason.hint, outcome=ProblemOutcome.UNKNOWN) from error
    finally:
        if connection is not None:
            connection.terminate()


async def _wait_for_leader(service: ElectionService, fenced: Epoch | None = None) -> tuple[str, Epoch | None]:
    """Wait for a leader and return its ID and epoch, or ``("", None)`` after a timeout.

    The leader of the ``fenced`` epoch is ignored, because this node may not yet have noticed that it was deposed.
    """
    async for _ in Polling(NEW_LEADER_S, _POLL_S):
        known = service.leadership
        if known.leader_id and known.epoch != fenced:
            return known.leader_id, known.epoch
    return "", None
