"""The steps of each PrismNet trial: probe a closed port, inject a fault, immediately open the port, then repair."""

import time
from collections.abc import Sequence
from typing import Final

from plasmacloud.common.network_model.health import gateways
from plasmacloud.lab.targets.prismnet.faults import NetworkFault
from plasmacloud.lab.targets.prismnet.machines import GUESTS
from plasmacloud.lab.targets.prismnet.observations import Expectation
from plasmacloud.lab.targets.prismnet.probe import PORTS
from plasmacloud.lab.targets.prismnet.rig import BETWEEN, OUTWARDS, ROUTER, STEADY, NetworkRig
from plasmacloud.verify.events import CaughtUp, ServiceResumed, TrialBegan, WindowClosed

_BEFORE_NS: Final = 500_000_000
_HELD_NS: Final = 4_000_000_000
"""The minimum duration of a fault. It exceeds the leases in the store."""


async def drive(rig: NetworkRig, faults: Sequence[NetworkFault]) -> None:
    """Run the trials, cycling through ``faults``. Raises `WaitTimeout` if the networks do not recover."""
    await rig.start_all()
    await rig.whole()
    for number in range(1, rig.plan.trials + 1):
        await _trial(rig, number, faults[(number - 1) % len(faults)])
    rig.trial = rig.workload.trial = 0


async def _trial(rig: NetworkRig, number: int, fault: NetworkFault) -> None:
    flows, deadline_s = rig.workload, rig.plan.recovery_deadline_s
    port = PORTS[1:][number % (len(PORTS) - 1)]
    knocking = {f"{flow}:{port}": (address, port) for flow, address in BETWEEN.items()}
    flows.send(STEADY | knocking)
    rig.trial = rig.progress.trial = flows.trial = number
    began_ns = time.monotonic_ns()
    await rig.traffic(rig.plan.min_traffic)
    state = await rig.whole(_BEFORE_NS / 1e9)
    host = rig.victim = fault.victim(state)
    expected = expect(number, fault, host, gateways(state)[ROUTER], port)
    rig.expect(expected)
    rig.record(TrialBegan, at_ns=began_ns, leader=host, leader_member=[*GUESTS].index(host) + 1, term=number)

    rig.doing(f"{host}: {fault.name}")
    at_ns = await fault.inject(rig)
    through = next(other for other in GUESTS if other != host)
    if not fault.stops_store:
        await rig.allow(port, through)
    ok = await flows.carry(
        [*expected.opened, *expected.steady, *expected.failing_over], at_ns + _HELD_NS, timeout=deadline_s
    )
    landed, evidence = await fault.proof(rig)
    rig.record_proof(fault.name, landed, evidence)
    rig.record(ServiceResumed, ok=ok, waited_ms=(time.monotonic_ns() - at_ns) / 1e6)
    closed_ns = rig.record(WindowClosed).at_ns

    rig.doing(f"restoring {host}")
    await fault.undo(rig)
    await rig.allow(port, through)
    ok = await flows.carry([*knocking], closed_ns, timeout=2 * deadline_s)
    await rig.whole()
    rig.record(CaughtUp, ok=ok, revision=number, waited_ms=(time.monotonic_ns() - closed_ns) / 1e6)
    rig.record_ends()
    rig.recorder.flush()


def expect(number: int, fault: NetworkFault, host: str, gateway: str, port: int) -> Expectation:
    """Return which flows must behave how when ``fault`` hits ``host``."""

    def spared(flows: dict[str, str], hit: bool) -> list[str]:
        return [flow for flow in flows if not hit or GUESTS[host] not in flow.split(">")]

    outwards, moves = (
        spared(OUTWARDS, fault.stops_packets),
        (fault.stops_packets or fault.stops_uplink) and host == gateway,
    )
    changed = spared(BETWEEN, fault.stops_changes or fault.stops_packets)
    return Expectation(
        trial=number,
        steady=spared(BETWEEN, fault.stops_packets) + ([] if moves else outwards),
        failing_over=outwards if moves else [],
        own=[] if fault.stops_changes else [flow for flow in BETWEEN if flow not in changed],
        opened=[] if fault.stops_store else [f"{flow}:{port}" for flow in changed],
        needs_probes=fault.stops_uplink,
    )
