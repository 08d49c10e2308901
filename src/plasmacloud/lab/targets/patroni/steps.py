"""What is done to the nodes: switchovers by an operator, and crashes, with and without the leader of the store."""

import signal
import time

from plasmacloud.lab.sandbox.disks.power_cuts import describe
from plasmacloud.lab.sandbox.network.pid_namespace import kill_all
from plasmacloud.lab.targets.patroni.rig import PatroniRig
from plasmacloud.verify.events import FaultInjected, FaultProof, NodeRestarted, WindowClosed

SWITCHOVER = "switchover"
CRASH = "crash"
STORE_CRASH = "store-crash"
COURSE = ((SWITCHOVER,), (CRASH, STORE_CRASH), (CRASH,))
"""The faults of each trial; then from the beginning."""
AFTERMATH_ROWS = 50


async def drive(rig: PatroniRig) -> None:
    """All trials, and what is left in every database afterwards."""
    await rig.start_all()
    for number in range(1, rig.plan.trials + 1):
        primary = await rig.begin_trial(number)
        faults = COURSE[(number - 1) % len(COURSE)]
        if SWITCHOVER in faults:
            await _switch_over(rig, primary)
            await _go_on(rig, time.monotonic_ns())
        else:
            await _crash(rig, primary, with_store=STORE_CRASH in faults)
        await rig.end_trial()
    await rig.finish()


async def _switch_over(rig: PatroniRig, old: str) -> None:
    """An operator wants another primary."""
    new = rig.rng.choice([name for name in rig.nodes if name != old])
    rig.doing(f"switching over from {old} to {new}")
    rig.record(FaultInjected, fault=SWITCHOVER, nodes=(old,))
    status, printed = await rig.switch_to(old, new)
    found = await rig.promoted(old)
    said = printed.splitlines()[0] if printed else "nothing"
    evidence = f"patronictl ended with status {status} and said: {said}; {found} takes writes"
    rig.record(FaultProof, fault=SWITCHOVER, landed=status == 0 and found == new, evidence=evidence)


async def _crash(rig: PatroniRig, primary: str, *, with_store: bool) -> None:
    """The primary's node loses power, and the store's leader with it. Both return when there is a new primary."""
    member = await rig.store_leader() if with_store else None
    rig.doing(f"killing {primary}" + (f" and {member}, which leads the store" if member else ""))
    process = rig.nodes[primary].process
    old_pid = process.pid
    rig.killed.add(old_pid)
    rig.primaries.forget(primary)
    at_ns = time.monotonic_ns()
    rig.record(FaultInjected, at_ns=at_ns, fault=CRASH, nodes=(primary,))
    if member is not None:
        store = rig.store[member].process
        rig.killed.add(store.pid)
        rig.record(FaultInjected, at_ns=at_ns, fault=STORE_CRASH, nodes=(member,))
        store.signal(signal.SIGKILL)
    landed, evidence = await kill_all(process)
    evidence += f"; {await _drop_unsynced(rig, primary)}"
    rig.record(FaultProof, fault=CRASH, landed=landed, evidence=evidence)
    if member is not None:
        status = await store.wait_async(10.0)
        evidence = f"waitpid: {member} ended with status {status}; {await _drop_unsynced(rig, member)}"
        rig.record(FaultProof, fault=STORE_CRASH, landed=status == -signal.SIGKILL, evidence=evidence)
    await rig.promoted(primary)
    await _go_on(rig, at_ns)
    if member is not None:
        store_pid = store.pid
        rig.record(NodeRestarted, node=member, old_pid=store_pid, new_pid=rig.start_member(member))
    rig.record(NodeRestarted, node=primary, old_pid=old_pid, new_pid=rig.start_node(primary))


async def _drop_unsynced(rig: PatroniRig, node: str) -> str:
    """Roll the files of a killed node back to their last sync, record the result and return it in words."""
    dropped = await rig.power_cuts.drop_unsynced(node)
    rig.record_dropped(node, dropped)
    return describe(dropped)


async def _go_on(rig: PatroniRig, after_ns: int) -> None:
    """Rows are written again; then the time is over in which a pause is put down to the fault."""
    rig.doing("waiting for writes to succeed again")
    if await rig.resumed(after_ns):
        await rig.traffic(AFTERMATH_ROWS)
    rig.record(WindowClosed)
