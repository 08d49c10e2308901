"""Faults of one host's network that look like a death and are none, and those that look harmless and are not.

The first kind must restart no guest within the restart delay. The second kind must not keep guests stalled.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Final

from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.hosts.host import Host
from plasmacloud.sim.cloud.hosts.room import connect_only, harmless, undisturbed_guests
from plasmacloud.sim.cloud.store_client import StoreClient
from plasmacloud.sim.kernel import Machine
from plasmacloud.vmc.service import failover
from plasmacloud.vmc.service.what_if import simulate_host_loss

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.hosts.cluster import HostCloud

_RULE: Final = "no-missing-restart"
_TWO_NICS: Final = ("eno1", "eno2")
_NOTICED_S: Final = 10.0
"""The time in which all hosts notice a change of their links, and record it."""
_SETTLE_S: Final = 70.0
"""This outlasts the patience after a shared outage."""
_MOVED_S: Final = 40.0
"""The time that a VM may need to leave its host, apart from the restart delay."""
_MTU: Final = 1500

_Sickness = Callable[["HostCloud", random.Random, Host], Coroutine[None, None, None]]


def _machines(cloud: "HostCloud") -> set[Machine]:
    return {cloud.store_machine, *(each.machine for each in cloud.hosts)}


async def _silence(cloud: "HostCloud", host: Host, lasts_s: float) -> None:
    connect_only(cloud, _machines(cloud) - {host.machine})
    await asyncio.sleep(lasts_s)
    connect_only(cloud, _machines(cloud))


async def _equip(cloud: "HostCloud", *, is_bonded: bool = False) -> None:
    """Give every host two NICs, so that its silence could pass for evidence."""
    for host in cloud.hosts:
        host.interfaces.nics, host.interfaces.is_bonded = _TWO_NICS, is_bonded
    await asyncio.sleep(_NOTICED_S)


async def _load_firewall(cloud: "HostCloud", rng: random.Random, delay_s: int) -> str:
    """Let one rule drop or reject all IP packets of a host, on both links."""
    await _equip(cloud)
    host, lasts_s, rejects = cloud.choose_host(rng), rng.choice((6, delay_s)), rng.random() < 0.5
    host.interfaces.is_firewalled, cloud.kernel.network.rejecting = True, {host.machine} if rejects else set()
    await _silence(cloud, host, lasts_s)
    host.interfaces.is_firewalled, cloud.kernel.network.rejecting = False, set()
    return f"{host.name} {'rejects' if rejects else 'drops'} for {lasts_s} s"


async def _silence_bond_port(cloud: "HostCloud", rng: random.Random, delay_s: int) -> str:
    """Let the switch port of a bond's active member stop forwarding, while it keeps its carrier."""
    await _equip(cloud, is_bonded=True)
    await _silence(cloud, host := cloud.choose_host(rng), lasts_s := rng.choice((6, delay_s)))
    await _equip(cloud)
    return f"{host.name} for {lasts_s} s"


async def _restart_networking(cloud: "HostCloud", rng: random.Random, delay_s: int) -> str:
    """Take both interfaces of a host down, too quickly for it to withdraw the first from its record."""
    await _equip(cloud)
    (host := cloud.choose_host(rng)).interfaces.take_down()
    await _silence(cloud, host, lasts_s := rng.choice((6, delay_s)))
    return f"{host.name} for {lasts_s} s"


def _crippling(sickness: _Sickness) -> Action:
    """Return a step that makes a host sick which is safe to lose, and checks that its guests write elsewhere."""

    async def step(cloud: "HostCloud", rng: random.Random) -> str:
        client = StoreClient(cloud.store)
        cloud.end_faults_and_power_on()
        await asyncio.sleep(_SETTLE_S)
        await failover.set_restart_delay(client, delay_s := 15)
        host = cloud.choose_host(rng)
        names = [name for name in undisturbed_guests(cloud) if _machine_of(cloud, name) is host.machine]
        is_safe = any(it.name == host.name and it.may_die for it in (await simulate_host_loss(client)).hosts)
        if not (names and is_safe) or cloud.has_old_records:
            return "not attempted"

        def problem() -> str:
            for guest in cloud.guests():
                guest.hurry(True)
            left = [name for name in names if _machine_of(cloud, name) in (None, host.machine)]
            return f"{left[0]} has not left {host.name}" if left else ""

        sick = cloud.in_background(sickness(cloud, rng, host))
        await cloud.eventually(_RULE, problem, _MOVED_S + 2 * delay_s)
        for guest in cloud.guests():
            guest.hurry(False)
        sick.cancel()
        cloud.kernel.network.mtus.clear()
        connect_only(cloud, _machines(cloud))
        cloud.note("guests-leave-sick-host")
        return host.name

    return step


def _machine_of(cloud: "HostCloud", vm: str) -> Machine | None:
    return qemu.process.machine if (qemu := cloud.qemus.executing(vm)) else None


async def _flap_link(cloud: "HostCloud", rng: random.Random, host: Host) -> None:
    """Each outage is shorter than the restart delay."""
    host.interfaces.nics = _TWO_NICS[:1]
    await asyncio.sleep(2.0)
    for down_s, up_s in itertools.repeat((rng.choice((8, 11)), rng.choice((2, 4)))):
        await _silence(cloud, host, down_s)
        await asyncio.sleep(up_s)


async def _shrink_mtu(cloud: "HostCloud", rng: random.Random, host: Host) -> None:
    """The store's small segments still pass. The fault may also come and go, as on one member of a bond."""
    network, lasts_s = cloud.kernel.network, rng.choice((17, 1000))
    while True:
        network.mtus[host.machine] = _MTU
        await asyncio.sleep(lasts_s)
        network.mtus.clear()
        network.retransmit()
        await asyncio.sleep(1.5)


STEPS: dict[str, tuple[float, Action]] = {
    "load-firewall": (0.3, harmless(_load_firewall)),
    "silence-bond-port": (0.15, harmless(_silence_bond_port)),
    "restart-networking": (0.15, harmless(_restart_networking)),
    "flap-link": (0.3, _crippling(_flap_link)),
    "shrink-mtu": (0.2, _crippling(_shrink_mtu)),
}
