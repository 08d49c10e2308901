"""The steps that inject leader faults: freeze, partition, kill, and an epoch raised without the leader's knowledge."""

import asyncio
import signal
import time
from contextlib import closing

from plasmacloud.lab.targets.election.api import ServerApi
from plasmacloud.lab.targets.election.guarded_sql import raise_epoch_behind, write_guarded
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.rig import Val13xRig
from plasmacloud.sandbox.network import both
from plasmacloud.verify.history import Outcome

WAITING_WRITES = 4
"""The number of writes queued in a frozen leader's sockets when it resumes."""
FROZEN_S = 3.0
"""The minimum duration of a freeze. It exceeds every election timer."""
CUT_S = 2.5
"""The minimum duration of a partition. It exceeds the server's timeout for a silent session, so that fires."""
_ANSWER_S = 15.0
_BURST = 150
_PAUSE_S = 0.01
_SQL_ATTEMPTS = 3
_RAISES = 5
"""A leader that happens to read the new epoch before the first write steps down, so the epoch is raised again."""


async def sigstop_leader(rig: Val13xRig) -> None:
    """Freeze the leader until the other server takes over, then resume it. Its queued writes must be refused."""
    leader = await rig.leader()
    await rig.begin_trial(leader)
    epoch = rig.epoch_of(leader)
    server = rig.servers[leader]
    apis = [ServerApi(server.host, server.port) for _ in range(WAITING_WRITES)]
    try:
        await asyncio.gather(*(api.status(timeout=_ANSWER_S) for api in apis))  # connect before the fault
        at_ns = await rig.freeze(leader)
        rig.doing(f"{leader} is frozen")
        waiting = [asyncio.create_task(rig.attempt(leader, epoch, api, timeout=FROZEN_S + _ANSWER_S)) for api in apis]
        await rig.leader(rig.other(leader))
        resumed = await rig.resumed(at_ns)
        await asyncio.sleep(max(0.0, FROZEN_S - (time.monotonic_ns() - at_ns) / 1e9))
        thawed_ns = await rig.thaw(leader)
        rig.doing(f"{leader} has resumed")
        await asyncio.gather(*waiting)
        await rig.follows(leader, thawed_ns)
    finally:
        for api in apis:
            api.close()
    await rig.end_trial(ok=resumed)


async def partition_leader(rig: Val13xRig) -> None:
    """Partition the leader from the database in both directions, then heal.

    Clients can still reach the leader, which must refuse their writes.
    """
    leader = await rig.leader()
    await rig.begin_trial(leader)
    epoch = rig.epoch_of(leader)
    server = rig.servers[leader]
    with closing(ServerApi(server.host, server.port)) as api:
        at_ns = await rig.cut(leader, both(names.HOSTS[leader], names.DATABASE_HOST))
        rig.doing(f"{leader} is partitioned")
        await rig.leader(rig.other(leader))
        resumed = await rig.resumed(at_ns)
        await rig.attempt(leader, epoch, api, timeout=_ANSWER_S)
        await asyncio.sleep(max(0.0, CUT_S - (time.monotonic_ns() - at_ns) / 1e9))
        healed_ns = await rig.heal()
        rig.doing(f"{leader} is reconnected")
        await rig.follows(leader, healed_ns)
    await rig.end_trial(ok=resumed)


async def writes_through_kills(rig: Val13xRig) -> None:
    """Send SIGTERM to the leader and restart it, then send SIGKILL to the next leader and restart it."""
    for signum, fault in ((signal.SIGTERM, names.TERM), (signal.SIGKILL, names.KILL)):
        leader = await rig.leader()
        await rig.begin_trial(leader)
        rig.doing(f"{signum.name} to {leader}")
        at_ns = rig.signal_server(leader, signum, fault)
        resumed, _ = await asyncio.gather(rig.resumed(at_ns), rig.record_exit(leader, signum, fault))
        await rig.leader(rig.other(leader))
        await rig.end_trial(ok=resumed)
        rig.start_server(leader)
        await rig.answering(leader)


async def stale_leader_write_refused(rig: Val13xRig) -> None:
    """Raise the epoch without the leader's knowledge, and immediately write through that leader."""
    leader = await rig.leader()
    await rig.begin_trial(leader)
    at_ns = time.monotonic_ns()
    rig.record_overtaking(at_ns, leader)
    for _ in range(_RAISES):
        old, new, missed = await _overtake(rig, leader)
        if not missed:
            break
        await rig.leader_after(new)
        leader = await rig.leader()
    rows = await rig.postgres.fetch("SELECT timeline, epoch FROM leadership_state")
    rig.record_epoch_raise(new, [(timeline, number) for timeline, number in rows])
    for _ in range(_SQL_ATTEMPTS):
        done = await write_guarded(rig.postgres, old, rig.stale_key(), "stale")
        rig.tried("sql", rig.postgres.name, old, done)
    await rig.leader_after(new)
    resumed = await rig.resumed(at_ns)
    await _control(rig)
    await rig.end_trial(ok=resumed)


async def _overtake(rig: Val13xRig, leader: str) -> tuple[str, str, bool]:
    """Raise the epoch and write until the leader steps down. Return both epochs, and whether no write was fenced."""
    server = rig.servers[leader]
    api = ServerApi(server.host, server.port)
    kinds: set[str] = set()
    try:
        await api.status(timeout=_ANSWER_S)
        old, new = await raise_epoch_behind(rig.postgres, f"raised by {names.OPERATOR}: without notifying the leader")
        for _ in range(_BURST):
            kinds.add((await rig.attempt(leader, old, api, timeout=_ANSWER_S)).kind)
            if "not-leader" in kinds:
                break
            await asyncio.sleep(_PAUSE_S)
    finally:
        api.close()
    return old, new, "stale-epoch" not in kinds


async def _control(rig: Val13xRig) -> None:
    """Make a control write in the current epoch. It must succeed, or the refusals would prove nothing."""
    for _ in range(_SQL_ATTEMPTS):
        leader = await rig.leader()
        epoch = rig.epoch_of(leader)
        done = await write_guarded(rig.postgres, epoch, rig.stale_key(), "current")
        rig.tried("sql", rig.postgres.name, epoch, done, current=True)
        if done.outcome is Outcome.OK:
            return
