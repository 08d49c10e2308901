"""The steps that inject database faults: immediate stop, SIGKILL, loss of the standby, and failover."""

import asyncio
import time

from plasmacloud.base.errors import reported_as
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.election.api import HEALTHY, LOST
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.observations import Promoted, Standby
from plasmacloud.lab.targets.election.val13x.rig import Val13xRig
from plasmacloud.postgres import PostgresError, StopMode, copy_from, promote, require_synchronous, rewind_to
from plasmacloud.postgres.standby import standby_name, timeline
from plasmacloud.verify.events import NodeRestarted

WITHOUT_STANDBY_S = 4.0
"""How long the standby stays down and writes cannot be acknowledged. It exceeds every write timeout."""
_STREAMS_S = 20.0
_POLL_S = 0.02
_REPLICATION = "SELECT application_name, state, sync_state FROM pg_stat_replication"


async def pg_immediate_stop(rig: Val13xRig) -> None:
    """Stop PostgreSQL in immediate mode, wait for the quorum to be lost, restart it, and wait for writes."""
    await rig.begin_trial(await rig.leader())
    rig.doing("stopping PostgreSQL")
    at_ns = await rig.stop_postgres(StopMode.IMMEDIATE, names.STOP_POSTGRES)
    await _lost_and_back(rig, at_ns)


async def pg_sigkill(rig: Val13xRig) -> None:
    """Like `pg_immediate_stop`, but kill the postmaster with SIGKILL."""
    await rig.begin_trial(await rig.leader())
    rig.doing("killing PostgreSQL")
    at_ns = await rig.kill_database(rig.postgres, names.KILL_POSTGRES)
    await _lost_and_back(rig, at_ns)


async def _lost_and_back(rig: Val13xRig, at_ns: int) -> None:
    await rig.quorums(LOST, rig.plan.threshold("quorum_lost_max_s") + 5.0, since_ns=at_ns)
    rig.doing("restarting PostgreSQL")
    again_ns = time.monotonic_ns()
    await rig.restart_postgres()
    resumed = await rig.resumed(again_ns)
    await rig.healthy(again_ns)
    await rig.leader()
    await rig.end_trial(ok=resumed)


async def with_standby(rig: Val13xRig) -> None:
    """Create the standby and make the primary and the servers require it. Does nothing if it already exists."""
    if rig.standby.data_dir.exists():
        return
    rig.doing("creating a standby")
    await copy_from(rig.postgres, rig.standby)
    await rig.start_database(rig.standby)
    await _demand(rig)
    await rig.demand_sync(1)
    await rig.healthy(time.monotonic_ns())


async def _demand(rig: Val13xRig) -> None:
    """Make every commit on the primary wait for the standby, and wait until the standby is streaming."""
    await require_synchronous(rig.postgres, rig.standby)
    await streaming(rig)


async def streaming(rig: Val13xRig) -> None:
    """Wait until the primary reports the standby as synchronous. Raises `WaitTimeout`."""
    async for _ in Polling(_STREAMS_S, _POLL_S):
        found = await _standby(rig)
        if (found.state, found.sync_state) == ("streaming", "sync"):
            rig.observe(found)
            return
    raise WaitTimeout(f"{rig.standby.name} is not synchronous", hint=f"{found.state} {found.sync_state}")


async def _standby(rig: Val13xRig) -> Standby:
    """Return the standby's replication state as the primary reports it."""
    rows = await rig.postgres.fetch(_REPLICATION)
    state, sync = next(((s, y) for name, s, y in rows if name == standby_name(rig.standby)), ("", ""))
    return Standby(
        at_ns=time.monotonic_ns(),
        trial=rig.trial,
        primary=rig.postgres.name,
        standby=rig.standby.name,
        state=state,
        sync_state=sync,
    )


async def sync_standby_lost(rig: Val13xRig) -> None:
    """Kill and restart the synchronous standby. No write may be acknowledged while it is down."""
    await with_standby(rig)
    await rig.begin_trial(await rig.leader())
    rig.doing("killing the standby")
    at_ns = await rig.kill_database(rig.standby, names.KILL_STANDBY)
    rig.observe(await _standby(rig))
    await rig.quorums(LOST, rig.plan.threshold("quorum_lost_max_s") + 5.0, since_ns=at_ns)
    await asyncio.sleep(max(0.0, WITHOUT_STANDBY_S - (time.monotonic_ns() - at_ns) / 1e9))
    rig.doing("restarting the standby")
    old = rig.standby.process.pid
    again_ns = time.monotonic_ns()
    pid = rig.standby.spawn()
    rig.record(NodeRestarted, at_ns=again_ns, node=rig.standby.name, old_pid=old, new_pid=pid)
    await rig.standby.ready()
    await streaming(rig)
    resumed = await rig.resumed(again_ns)
    await rig.healthy(again_ns)
    await rig.leader()
    await rig.end_trial(ok=resumed)


async def sync_failover(rig: Val13xRig) -> None:
    """Kill the primary, promote the standby, and rewind the old primary to follow it. Servers know both addresses."""
    await with_standby(rig)
    await streaming(rig)
    await rig.begin_trial(await rig.leader())
    before = await timeline(rig.postgres)
    old, new = rig.postgres, rig.standby
    rig.doing("killing the primary")
    at_ns = await rig.kill_database(old, names.KILL_PRIMARY)
    rig.doing("promoting the standby")
    await promote(new)
    rig.postgres, rig.standby = new, old
    promoted_ns = time.monotonic_ns()
    after_ms = round((promoted_ns - at_ns) / 1e6, 1)
    rig.observe(
        Promoted(
            at_ns=promoted_ns,
            trial=rig.trial,
            server=new.name,
            old_timeline=before,
            timeline=await timeline(new),
            after_ms=after_ms,
        )
    )
    resumed = await rig.resumed(promoted_ns)
    rig.doing("rewinding the old primary")
    with reported_as(WaitTimeout, f"{old.name} cannot follow {new.name}", PostgresError):
        await rewind_to(old, new)
    pid_before = old.process.pid
    pid = await old.start()
    rig.record(NodeRestarted, node=old.name, old_pid=pid_before, new_pid=pid)
    await _demand(rig)
    await rig.restart_servers()  # they must find the primary at either position in their URL
    again_ns = time.monotonic_ns()
    await rig.quorums(HEALTHY, rig.plan.recovery_deadline_s, since_ns=again_ns)
    served = await rig.served(again_ns)
    await rig.end_trial(ok=resumed and served)
