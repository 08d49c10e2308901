"""What happens to the machines: updates, reboots, replacements, and failures of the network and the power."""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from plasmacloud.base import pki
from plasmacloud.lab.targets.cluster.storm.faults import CABLE_REPLUG, FAULTS, SWITCH_REBOOT
from plasmacloud.lab.targets.cluster.storm.faults.cluster_fault import ClusterFault
from plasmacloud.lab.targets.cluster.storm.faults.hosts import qemu_program
from plasmacloud.lab.targets.cluster.storm.faults.machines import certificate_file, expire_certificate
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.operations.machines import dead, reboot, stop_on_ups_signal, switch_off
from plasmacloud.lab.targets.cluster.storm.operations.recovery import boot_new_machine, boot_with_new_drive
from plasmacloud.lab.targets.cluster.storm.operations.requests import follow_manual
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm
from plasmacloud.lab.targets.cluster.ups_orders import UPS_ORDERS
from plasmacloud.lab.targets.cluster.year.calendar import POWER_CUT
from plasmacloud.lab.targets.cluster.year.layout import require_layout
from plasmacloud.lab.targets.cluster.year.observations import CERTIFICATE
from plasmacloud.lab.targets.cluster.year.state import Year
from plasmacloud.verify.events import FaultInjected, FaultProof

_CERTIFICATE_LEFT: Final = timedelta(days=100)
"""This is within the last third of a certificate's lifetime, in which its machine must renew it."""
_SWITCH_REBOOTS: Final = ((5, 0), (30, 2), (120, 1))
"""How long the switch is off, and the variant that makes a port 10 s late, 35 s late or punctual."""


async def patch_day(year: Year) -> None:
    """Update QEMU, and reboot each machine in turn without a drain. One certificate is also due for renewal."""
    storm, names, hosts = year.storm, year.deployment.names, year.deployment.hosts
    certificate = certificate_file(storm, names[year.month % len(names)])
    expire_certificate(certificate, certificate_file(storm, hosts[0]).parent, _CERTIFICATE_LEFT)
    version = await year.deployment.update_qemu(qemu_program(storm))
    storm.journal.write(f"    updated QEMU to {version}")

    async def outdated() -> str:
        versions = {host["qemu"] for host in (await storm.api.records("hosts")).values()}
        return "" if versions == {version} else f"the hosts have QEMU {version}, but report {sorted(versions)}"

    async def unrenewed() -> str:
        is_due = pki.read_certificate(certificate).not_after <= datetime.now(UTC) + _CERTIFICATE_LEFT
        return f"{certificate.name} is not renewed" if is_due else ""

    for machine in names:
        if machine == hosts[-1]:  # This host has had time to notice the update, and has not been restarted.
            storm.journal.check("truth/qemu-version", await storm.persisting(outdated))
        guests, began_s = [vm for vm in storm.disks if year.host_of(vm) == machine], time.monotonic()
        await reboot(storm, machine)
        booted_s = storm.now_s()
        await storm.require("healing/return", partial(_absent, year, machine, guests), local=True)
        await heal(storm, booted_s)
        year.observations.reboots_ms.append((time.monotonic() - began_s) * 1000)
    await storm.require("healing/certificate", unrenewed)
    year.observations.reach(CERTIFICATE)


async def _absent(year: Year, machine: str, guests: list[str]) -> str:
    """Name the guests that have not returned. Of each anti-affinity group, only one has to."""
    groups = {year.group_of(vm) for vm in guests if year.host_of(vm) == machine}
    absent = ", ".join(vm for vm in guests if year.group_of(vm) not in groups)
    return absent and f"these guests have not returned to {machine} after its reboot: {absent}"


async def replace_drive(year: Year) -> None:
    await _replace(year, "h2", boot_with_new_drive)


async def replace_machine(year: Year) -> None:
    """Replace the machine that founded the cluster."""
    await _replace(year, "h1", boot_new_machine)


async def _replace(year: Year, machine: str, boot: Callable[[Storm, str], Awaitable[None]]) -> None:
    """Switch a machine off, boot it without its data, and give it its share again. No guest may restart."""
    storm = year.storm
    storm.causes.moved |= storm.uuids  # The rebalance may move any disk.
    async with year.deployment.in_use[machine]:
        await switch_off(storm, machine)
        await boot(storm, machine)
    await heal(storm)
    await follow_manual(storm, "pool", "rebalance", "--within", f"{2 * storm.deadline_s:g}s")
    await require_layout(year)
    await heal(storm)
    for name in year.deployment.hosts:
        await asyncio.to_thread(year.deployment.fill_drive, name)


async def replug_cables(year: Year) -> None:
    """Unplug each machine in turn. The model is not told, so any restart or full copy is a finding."""
    for machine, seconds in zip(year.deployment.names, FAULTS[CABLE_REPLUG].durations_s, strict=True):
        await _interrupt(year, Step(year.month, CABLE_REPLUG, for_s=seconds), machine)


async def reboot_switch(year: Year) -> None:
    """Reboot the switch three times, each time with another machine on the last port."""
    year.storm.causes.moved |= year.storm.uuids  # The pool may replace the replicas behind a late port.
    for machine, (seconds, variant) in zip(year.deployment.names, _SWITCH_REBOOTS, strict=True):
        await _interrupt(year, Step(year.month, SWITCH_REBOOT, variant=variant, for_s=seconds), machine)


async def _interrupt(year: Year, step: Step, machine: str) -> None:
    async with ClusterFault(step, machine, year.record).active(year.storm):
        await asyncio.sleep(step.for_s)
    await heal(year.storm)


async def shut_down_on_ups_signal(year: Year, order: str) -> None:
    """Stop all hosts, and boot them again. The guests boot once, but no disk may be copied."""
    await stop_on_ups_signal(year.storm, UPS_ORDERS[order])


async def cut_power(year: Year) -> None:
    """Cut the power of the host with the most guests, which the status has said may die."""
    storm = year.storm
    hosts = {vm: year.host_of(vm) for vm in storm.disks}
    ((machine, _),) = Counter(hosts.values()).most_common(1)
    async with dead(storm, machine) as outage:
        at_ns = int(outage.began_s * 1e9)
        year.record(FaultInjected, at_ns=at_ns, fault=POWER_CUT, nodes=(machine,))
        year.record(FaultProof, at_ns=at_ns, fault=POWER_CUT, landed=True, evidence=outage.proof)
        year.observations.failovers_ms = {vm: outage.seconds[vm] * 1000 for vm in hosts if hosts[vm] == machine}
        await year.deployment.power_on(machine)
