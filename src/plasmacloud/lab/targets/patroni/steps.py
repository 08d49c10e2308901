"""The steps of the Patroni suite: switchovers, and primary crashes with and without a crash of the store's leader."""

import signal
import time

from plasmacloud.lab.targets.patroni.rig import PatroniRig
from plasmacloud.sandbox.disks.power_cuts import describe
from plasmacloud.sandbox.network.pid_namespace import kill_all
from plasmacloud.verify.events import FaultInjected, NodeRestarted, WindowClosed

SWITCHOVER = "switchover"
CRASH = "crash"
STORE_CRASH = "store-crash"
FAULTS = ((SWITCHOVER,), (CRASH, STORE_CRASH), (CRASH,))
"""The faults of each trial, in order. Further trials repeat the sequence."""
AFTERMATH_ROWS = 50


async def drive(rig: PatroniRig) -> None:
    """Run all trials, then read the rows back from every database."""
    await rig.start_all()
    for number in range(1, rig.plan.trials + 1):
        primary = await rig.begin_trial(number)
        faults = FAULTS[(number - 1) % len(FAULTS)]
        if SWITCHOVER in faults:
            await _switch_over(rig, primary)
            await _wait_for_writes(rig, time.monotonic_ns())
        else:
            await _crash(rig, primary, with_store=STORE_CRASH in faults)
        await rig.end_trial()
    await rig.finish()


async def _switch_over(rig: PatroniRig, old: str) -> None:
    """Switch over to a randomly chosen replica with patronictl."""
    new = rig.rng.choice([name for name in rig.nodes if name != old])
    rig.doing(f"switching over from {old} to {new}")
    rig.record_fault(SWITCHOVER, old)
    status, printed = await rig.switch_to(old, new)
    found = await rig.promoted(old)
    said = printed.splitlines()[0] if printed else "nothing"
    evidence = f"patronictl exited with status {status} and printed: {said}; {found} is the primary"
    rig.record_proof(SWITCHOVER, status == 0 and found == new, evidence)


async def _crash(rig: PatroniRig, primary: str, *, with_store: bool) -> None:
    """Cut the power of the primary, and optionally of the store's leader. Restart them after the failover."""
    member = await rig.store_leader() if with_store else None
    rig.doing(f"killing {primary}" + (f" and {member}, which leads the store" if member else ""))
    process = rig.nodes[primary].process
    old_pid = process.pid
    rig.ended_pids.add(old_pid)
    rig.primaries.forget(primary)
    at_ns = rig.record_fault(CRASH, primary)
    if member is not None:
        store = rig.store[member].process
        rig.ended_pids.add(store.pid)
        rig.record(FaultInjected, at_ns=at_ns, fault=STORE_CRASH, nodes=(member,))
        store.signal(signal.SIGKILL)
    landed, evidence = await kill_all(process)
    evidence += f"; {await _drop_unsynced(rig, primary)}"
    rig.record_proof(CRASH, landed, evidence)
    if member is not None:
        status = await store.wait_async(10.0)
        evidence = f"waitpid: {member} exited with status {status}; {await _drop_unsynced(rig, member)}"
        rig.record_proof(STORE_CRASH, status == -signal.SIGKILL, evidence)
    await rig.promoted(primary)
    await _wait_for_writes(rig, at_ns)
    if member is not None:
        store_pid = store.pid
        rig.record(NodeRestarted, node=member, old_pid=store_pid, new_pid=rig.start_member(member))
    rig.record(NodeRestarted, node=primary, old_pid=old_pid, new_pid=rig.start_node(primary))


async def _drop_unsynced(rig: PatroniRig, node: str) -> str:
    """Roll a killed node's files back to their last sync, record the result and return a description."""
    dropped = await rig.power_cuts.drop_unsynced(node)
    rig.record_dropped(node, dropped)
    return describe(dropped)


async def _wait_for_writes(rig: PatroniRig, after_ns: int) -> None:
    """Wait for writes to resume, then close the window in which outages are attributed to the fault."""
    rig.doing("waiting for writes to resume")
    if await rig.resumed(after_ns):
        await rig.traffic(AFTERMATH_ROWS)
    rig.record(WindowClosed)
