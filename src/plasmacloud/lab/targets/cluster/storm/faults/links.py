"""Faults of the network between the machines."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

from plasmacloud.lab.targets.cluster.storm.deployment import (
    CEPH,
    JUMBO_MTU,
)
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.model.causes import LEASE_S
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.network.base import DirectedLink, both, isolate
from plasmacloud.sandbox.network.cables import Cables
from plasmacloud.sandbox.network.impairment import Impairment

_FLAP_S, _SLOW_FLAP_S = 1.5, 4.0
_DIES_AFTER_S: Final = 5.0
_STANDARD_MTU: Final = 1500
_LATE_PORTS_S: Final = (10, 0, 35)


@asynccontextmanager
async def cut(storm: Storm, links: Sequence[DirectedLink]) -> AsyncIterator[str]:
    async with storm.deployment.wiring:
        await storm.deployment.machines.cut(links)
    yield f"these links are cut: {', '.join(map(str, links))}"
    async with storm.deployment.wiring:
        await storm.deployment.machines.mend(links)


def disconnect(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return cut(storm, isolate(machine, storm.deployment.names))


def disconnect_from_ceph(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    """The other faults spare the links to Ceph, so that a guest on an isolated host could still write."""
    if storm.deployment.ceph is None:
        raise NotApplicable("only cluster-storm-rbd has a Ceph cluster")
    return cut(storm, both(machine, CEPH))


def one_way(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return cut(storm, [it for it in isolate(machine, storm.deployment.names) if step.pick(it.src, it.dst) == machine])


def break_pair(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return cut(storm, both(machine, step.pick(*(name for name in storm.deployment.names if name != machine))))


@asynccontextmanager
async def flap(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    period_s = step.pick(_FLAP_S, _SLOW_FLAP_S)

    async def interrupt() -> None:
        async with disconnect(storm, step, machine):
            await asyncio.sleep(period_s)

    async with repeating(interrupt, period_s):
        yield f"its links go down and up every {period_s:g} s"


@asynccontextmanager
async def flap_and_die(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    async with disconnect(storm, step, machine):
        await asyncio.sleep(_FLAP_S)
    await asyncio.sleep(_DIES_AFTER_S)
    async with disconnect(storm, step, machine) as proof:
        yield f"{_DIES_AFTER_S:g} s after an interruption of {_FLAP_S:g} s, {proof}"


@asynccontextmanager
async def lose_packets(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    links, impairment = isolate(machine, storm.deployment.names), Impairment(loss=step.pick(0.1, 0.3, 0.2))
    async with storm.deployment.wiring:
        await storm.deployment.machines.impair(links, impairment)
    yield f"its links have {impairment}"
    async with storm.deployment.wiring:
        await storm.deployment.machines.repair(links)


@asynccontextmanager
async def drop_jumbo_frames(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    await storm.deployment.machines.limit_packets(machine, _STANDARD_MTU)
    yield f"the machines use an MTU of {JUMBO_MTU}, but its switch port drops packets above {_STANDARD_MTU} bytes"
    await storm.deployment.machines.limit_packets(machine, None)


@asynccontextmanager
async def unplugged(storm: Storm, machines: Sequence[str]) -> AsyncIterator[str]:
    """Take the carrier away from these machines. Raises `NotApplicable` if one of them keeps it."""
    cables = Cables(storm.deployment.machines, machines)
    await cables.unplug()
    if not (proof := await cables.proof()).landed:
        await cables.plug()
        raise NotApplicable(proof.text)
    yield f"there is no carrier on {', '.join(machines)}"
    storm.journal.write(f"    {(await cables.plug()).text}")


def replug_cable(storm: Storm, step: Step, machine: str) -> AbstractAsyncContextManager[str]:
    return unplugged(storm, [machine])


@asynccontextmanager
async def reboot_switch(storm: Storm, step: Step, machine: str) -> AsyncIterator[str]:
    """Take all ports down. When they return, that of ``machine`` may have a carrier long before it forwards."""
    # Hosts know of a shared outage by their own lost leases. After a shorter one, a late port gets only the delay.
    late_s = step.pick(*(_LATE_PORTS_S if step.for_s > 2 * LEASE_S else _LATE_PORTS_S[:2]))
    storm.is_switch_rebooting = True
    try:
        async with cut(storm, isolate(machine, storm.deployment.names)):
            async with unplugged(storm, storm.deployment.names) as proof:
                yield f"{proof}, and the port of {machine} will return {late_s} s after the others"
            await asyncio.sleep(late_s)
    finally:
        storm.is_switch_rebooting = False
