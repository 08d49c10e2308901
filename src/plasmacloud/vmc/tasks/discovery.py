"""Recognises the tasks that the cluster starts by itself."""

from collections.abc import Collection, Iterator
from typing import Final

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.tasks.origin import CLUSTER, SCHEDULE
from plasmacloud.common.tasks.records import OpenTask, new_task
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.records import COPIES, MOVES, SERVERS, Move
from plasmacloud.vmc.model.replica_status import REBALANCES, Rebalance
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.tasks.goals import (
    DriveClassGoal,
    Goal,
    MoveGoal,
    RebalanceGoal,
    ResyncGoal,
    ScrubGoal,
    VolumeMoveGoal,
    with_goal,
)

_KINDS: Final = {
    cause.value: kind
    for kind, causes in {
        "failover": (Cause.HOST_LOST, Cause.HOST_RESTARTED, Cause.CUT_OFF),
        "evacuate": (Cause.HOST_DRAINED, Cause.HOST_UNHEALTHY),
        "relocate": (Cause.HOST_RETURNED, Cause.REPAIRED),
        "recover": (Cause.ENDED, Cause.NOT_STARTED, Cause.WRITES_LOST, Cause.STORE_RESTORED),
    }.items()
    for cause in causes
}
"""The kind of task for each cause of a generation. The other causes are requests, which their senders record."""
_SCRUB_REQUEST_NS: Final = 15 * 10**9
"""A scrub counts as periodic if no request for it has been recorded after this time."""


def discover(view: View, key: str, known: Collection[Goal], now_ns: int) -> Iterator[OpenTask]:
    """Yield the tasks that one record shows, except those with ``known`` goals."""
    if key.startswith(MOVES) and (move := decode_or_none(view.get(key), Move)) and move.cause in _KINDS:
        if (goal := MoveGoal(move.uuid, move.generation)) not in known:
            vm, identity = key.removeprefix(MOVES).partition("/")[0], f"{goal} {move.detected_ns}"
            task = new_task(
                _KINDS[move.cause], vm, "vm", origin=CLUSTER, at_ns=move.detected_ns, identity=identity, uuid=move.uuid
            )
            detail = move.why if _KINDS[move.cause] == "relocate" else move.from_host
            detail = "; ".join(filter(None, (detail, move.cpu_fallback)))
            yield with_goal(task, goal, f"{move.cause}: {detail}" if detail else move.cause)
    elif key.startswith(COPIES) and (copies := decode_or_none(view.get(key), Copies)) and copies.joining:
        if (
            copies.size_bytes
            and not copies.deleted
            and (resync := ResyncGoal(copies.disk, copies.joining)) not in known
        ):
            task = new_task("copy", copies.vm, "vm", origin=CLUSTER, at_ns=now_ns, uuid=copies.uuid)
            yield with_goal(task, resync, f"syncing a replica from {copies.server} to {copies.joining}")
    elif key.startswith(SERVERS) and (server := decode_or_none(view.get(key), DiskServer)):
        yield from _of_server(view, server, known, now_ns)
    elif key.startswith(REBALANCES) and (plan := decode_or_none(view.get(key), Rebalance)) and plan.reason:
        rebalance = RebalanceGoal({disk: it.target for disk, it in plan.moves.items()})
        if rebalance not in known:
            task = new_task("rebalance", plan.pool, "pool", origin=CLUSTER, at_ns=now_ns)
            yield with_goal(task, rebalance, plan.reason)


def _of_server(view: View, server: DiskServer, known: Collection[Goal], now_ns: int) -> Iterator[OpenTask]:
    if (move := server.moving) and (copies := decode_or_none(view.get(COPIES + move.disk), Copies)):
        goal = VolumeMoveGoal(server.pool, server.name, move.disk, move.volume, move.target)
        requested = {(each.disk, each.volume) for each in known if isinstance(each, DriveClassGoal)}
        if goal not in known and (move.disk, move.volume) not in requested:
            task = new_task("move-volume", copies.vm, "vm", origin=CLUSTER, at_ns=now_ns, uuid=copies.uuid)
            yield with_goal(task, goal, f"moving the disk {move.volume or 'root'} to {move.target} on {server.name}")
    scrub = server.scrub.running if server.scrub else None
    is_known = any(isinstance(each, ScrubGoal) and server.name in each.servers for each in known)
    if scrub is not None and not is_known and now_ns - scrub.started_ns > _SCRUB_REQUEST_NS:
        task = new_task("scrub", server.pool, "pool", origin=SCHEDULE, at_ns=scrub.started_ns)
        yield with_goal(task, ScrubGoal((server.name,)), f"scrubbing {server.name}")
