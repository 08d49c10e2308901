"""The faults of a server room that pass by themselves, and the rule that none of them restarts a guest."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.store_client import StoreClient
from plasmacloud.sim.kernel import Machine
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.records import DRAINS, HOSTS, OWNERS, VMS, Drain, HostRecord, Owner, Phase, VmSpec
from plasmacloud.vmc.service import failover

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.hosts.cluster import HostCloud

_RULE: Final = "no-needless-restart"
_DELAYS_S: Final = (15, 15, 15, 30)
_SETTLE_S: Final = 30.0
"""Earlier steps have had their effect by then, and so has the fault under test."""
_RESUME_S: Final = 10.0
_COMMANDS_END_S: Final = 10.0
_SECOND_CABLE_S: Final = 2.0
_BRIEF_S: Final = 6.0
_LATE_PORTS_S: Final = (0.0, 0.0, 2.0, 33.0, 50.0)

_Fault = Callable[["HostCloud", random.Random, int], Awaitable[str]]


def harmless(fault: _Fault) -> Action:
    """Return a step that injects a fault under a restart delay, and checks that the same guests continue."""

    async def step(cloud: "HostCloud", rng: random.Random) -> str:
        client = StoreClient(cloud.store)
        cloud.end_faults_and_power_on()
        await asyncio.sleep(_COMMANDS_END_S)
        if not (delay_s := (await failover.read_settings(client)).restart_delay_s):
            await failover.set_restart_delay(client, delay_s := rng.choice(_DELAYS_S))
        await asyncio.sleep(_SETTLE_S - _COMMANDS_END_S)
        await cloud.absences.until_forgiven()
        degraded, before = await cloud.degrade(rng), undisturbed_guests(cloud)
        choice = await fault(cloud, rng, delay_s) + degraded

        def problem() -> str:
            for name, guest in before.items():
                if (qemu := cloud.qemus.executing(name)) and qemu.guest is not guest:
                    raise Violation(_RULE, f"{name} has booted again after the network fault: {choice}")
            return cloud.stopped_vm(before)

        await cloud.eventually(_RULE, problem, _RESUME_S)
        await asyncio.sleep(_SETTLE_S)
        await cloud.eventually(_RULE, problem, _RESUME_S)
        if before:
            cloud.note("guests-outlast-network-fault")
        return choice

    return step


def undisturbed_guests(cloud: "HostCloud") -> dict[str, object]:
    """Return the guests that execute, and that no pending request or drain is about to stop."""
    specs, owners, guests = cloud.records(VMS, VmSpec), cloud.records(OWNERS, Owner), dict[str, object]()
    staying = {name for name, it in cloud.records(HOSTS, HostRecord).items() if not it.stopping}
    staying -= cloud.records(DRAINS, Drain).keys()
    for name in cloud.oracles.keys() & specs.keys() & owners.keys():
        spec, owner, qemu = specs[name], owners[name], cloud.qemus.executing(name)
        is_settled = owner.phase is Phase.RUNNING and spec.restarts == owner.restarts and owner.host in staying
        if is_settled and spec.running and not spec.paused and qemu and qemu.guest and not qemu.guest.is_stalled:
            guests[name] = qemu.guest
    return dict(sorted(guests.items()))


def connect_only(cloud: "HostCloud", connected: set[Machine]) -> None:
    """Let exactly these machines reach each other."""
    network = cloud.kernel.network
    for ends in itertools.combinations((cloud.store_machine, *(host.machine for host in cloud.hosts)), 2):
        (network.heal if connected.issuperset(ends) else network.cut)(*ends)


async def _replug_cable(cloud: "HostCloud", rng: random.Random, delay_s: int) -> str:
    """Unplug a host for at most the delay. Two cables are pulled one after the other, which is no evidence of death."""
    host, lasts_s = cloud.choose_host(rng), rng.choice((3, 5, 10, delay_s))
    machines, nics = {cloud.store_machine, *(each.machine for each in cloud.hosts)}, host.interfaces.nics
    host.interfaces.nics = nics[:1]
    await asyncio.sleep(_SECOND_CABLE_S)
    connect_only(cloud, machines - {host.machine})
    await asyncio.sleep(lasts_s)
    connect_only(cloud, machines)
    host.interfaces.nics = nics
    return f"{host.name} for {lasts_s} s"


async def _reboot_switch(cloud: "HostCloud", rng: random.Random, _delay_s: int) -> str:
    """Cut all links, however many each host has. Some ports then forward late, as under spanning tree.

    A late port may first forward for a moment, and be blocked again while the switches agree on a topology.
    """
    lease_s = (await failover.read_settings(StoreClient(cloud.store))).lease_s
    # The hosts do not notice an outage that their leases outlast, so a late port would be the fault of a single host.
    lasts_s, connected = max(rng.choice((8, 30, 120)), lease_s + 3), {cloud.store_machine}
    ports = [(rng.choice(_LATE_PORTS_S), number) for number in range(len(cloud.hosts))]
    brief = [number for late_s, number in ports if late_s > _BRIEF_S and rng.random() < 0.7]
    toggles = sorted([*ports, *((at_s, it) for it in brief for at_s in (0.0, rng.uniform(1, _BRIEF_S)))])
    connect_only(cloud, set())
    cloud.store.stop()  # Its members have lost each other.
    await asyncio.sleep(lasts_s)
    cloud.store.start()
    for (earlier_s, _), (late_s, number) in itertools.pairwise([(0.0, -1), *toggles]):
        await asyncio.sleep(late_s - earlier_s)
        connected ^= {cloud.hosts[number].machine}
        connect_only(cloud, connected)
    late = (
        f"{cloud.hosts[it].name} {late_s:g} s late{' after a brief return' * (it in brief)}" for late_s, it in ports
    )
    return f"for {lasts_s} s, with {', '.join(late)}"


async def _set_restart_delay(cloud: "HostCloud", rng: random.Random) -> str:
    delay_s = rng.choice((0, *_DELAYS_S))
    cloud.command(lambda client: failover.set_restart_delay(client, delay_s))
    return f"{delay_s} s"


async def _add_second_links(cloud: "HostCloud", _rng: random.Random) -> None:
    """From now on, `isolate-host` gives the controller false evidence of death, which must not endanger any disk."""
    for host in cloud.hosts:
        host.interfaces.nics = ("eno1", "eno2")


STEPS: dict[str, tuple[float, Action]] = {
    "replug-cable": (0.7, harmless(_replug_cable)),
    "reboot-switch": (1.2, harmless(_reboot_switch)),
    "set-restart-delay": (1.5, _set_restart_delay),
    "add-second-links": (1, _add_second_links),
}
