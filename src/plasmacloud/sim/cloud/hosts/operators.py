"""Operators' commands, through the real service layer.

The operator does not look before typing, so many commands are mistakes: a live host is declared dead or removed, a VM
is sent to a dead host, or every host is drained. The product may refuse any command, but must keep its guarantees.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import Client
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.oracle import DATA, DATA_BYTES, DISK_BYTES
from plasmacloud.sim.cloud.storage import IMAGE_NAME
from plasmacloud.sim.cloud.storage_steps import duration_s
from plasmacloud.sim.cloud.store_client import StoreClient
from plasmacloud.vmc.model.configuration import disks_of
from plasmacloud.vmc.model.records import COPIES, DRAINS, OWNERS, SERVERS, VMS, Drain, Owner, Phase, VmSpec
from plasmacloud.vmc.model.settings import WantedDisk
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.model.trash import TRASH
from plasmacloud.vmc.service import failover, hosts, trash, vm_devices, vms
from plasmacloud.vmc.service.confirm_dead import confirm_dead
from plasmacloud.vmc.service.promotion import promote_replica

if TYPE_CHECKING:
    from plasmacloud.sim.cloud.hosts.cluster import HostCloud

MEMORY_MIB = 1024
_SCRATCH = "scratch"
"""The name of a VM that is deleted and created again. Its data is checked, but it need not run."""
_LEASES_S = (2, 3, 5, 10)

_Request = Callable[[Client, str, random.Random], Awaitable[object]]


async def launch(client: Client, name: str) -> VmSpec:
    return await vms.launch(client, IMAGE_NAME, name, disk_bytes=DISK_BYTES, memory_mib=MEMORY_MIB)


def _on_vm(request: _Request) -> Action:
    async def step(cloud: "HostCloud", rng: random.Random) -> str:
        name = rng.choice(list(cloud.oracles))
        cloud.command(lambda client: request(client, name, rng))
        return name

    return step


def _on_host(request: _Request) -> Action:
    async def step(cloud: "HostCloud", rng: random.Random) -> str:
        name = cloud.choose_host(rng).name
        cloud.command(lambda client: request(client, name, rng))
        return name

    return step


async def _migrate(cloud: "HostCloud", rng: random.Random) -> str:
    name, target = rng.choice(list(cloud.oracles)), rng.choice(("", rng.choice(cloud.hosts).name))
    with_disk = rng.random() < 0.3
    cloud.command(lambda client: vms.migrate(client, name, target, with_disk=with_disk))
    return f"{name} to {target or 'any host'}{' with its disk' * with_disk}"


async def _hot_plug(client: Client, name: str, _rng: random.Random) -> object:
    """Add the second volume, detach it, or attach it again with its data."""
    spec = (await vm_devices.find_vm(client, name)).spec
    if spec is None or not (disk := disks_of(spec).get(DATA)):
        return await vm_devices.add_disk(client, name, DATA, WantedDisk(size_bytes=DATA_BYTES))
    return await (vm_devices.detach_disk if disk.attached else vm_devices.attach_disk)(client, name, DATA)


async def _confirm_dead(cloud: "HostCloud", rng: random.Random) -> str:
    name = cloud.choose_host(rng).name
    cloud.void_leases(2 * max(_LEASES_S))  # The command revokes the lease of a host that is merely silent.
    cloud.command(lambda client: confirm_dead(client, name, operator="operator", reason="a guess"))
    return name


async def _promote_replica(cloud: "HostCloud", rng: random.Random) -> str:
    """Promote any server although an up-to-date replica is online, so that no loss of data would be justified."""
    name, server = rng.choice(list(cloud.oracles)), rng.choice(cloud.servers).name
    online = {it.name for it in cloud.records(SERVERS, DiskServer).values()}
    if cloud.has_old_records or any(it.server not in online for it in cloud.records(COPIES, Copies).values()):
        return "not attempted"
    with contextlib.suppress(PlasmaError):  # This client has no delay, so the servers are still online.
        return f"accepted for {await promote_replica(StoreClient(cloud.store), name, server)}"
    return "refused"


async def _set_lease(cloud: "HostCloud", rng: random.Random) -> str:
    lease_s = rng.choice(_LEASES_S)
    cloud.command(lambda client: failover.set_lease(client, lease_s))
    return f"{lease_s} s"


async def _suspend_failover(cloud: "HostCloud", rng: random.Random) -> str:
    lasts_s = round(1 + 2 * duration_s(rng))
    cloud.command(lambda client: failover.suspend(client, for_s=lasts_s))
    return f"for {lasts_s} s"


async def _reuse_name(cloud: "HostCloud", rng: random.Random) -> str:
    """Delete a VM, whose name then goes to a new VM or back to itself."""
    if rng.random() > 0.5:
        return await _delete_by_mistake(cloud, rng)
    if (spec := cloud.records(VMS, VmSpec).get(_SCRATCH)) and not spec.deleted:
        purge = rng.random() < 0.5
        cloud.command(lambda client: vms.delete(client, _SCRATCH, force=True, purge=purge))
        return f"{'purges' if purge else 'deletes'} {_SCRATCH}"
    cloud.command(lambda client: launch(client, _SCRATCH))
    return f"launches {_SCRATCH}"


async def _delete_by_mistake(cloud: "HostCloud", rng: random.Random) -> str:
    """Move a VM to the trash, and restore it soon. Its oracle requires every flushed write afterwards."""
    name, lasts_s = rng.choice(list(cloud.oracles)), 3 + duration_s(rng)

    async def command(client: Client) -> None:
        await vms.delete(client, name, force=True)
        await asyncio.sleep(lasts_s)
        await _undelete(cloud, client, [name])

    cloud.command(command)
    return f"deletes {name}, and restores it after {lasts_s:.1f} s"


async def _undelete(cloud: "HostCloud", client: Client, names: Collection[str]) -> None:
    for found in await trash.read_trash(client):
        if found.entry.vm in names:
            await trash.restore(client, found)
            cloud.note("vm-undeleted")
            await vms.start(client, found.entry.vm)


async def keep_undoing(cloud: "HostCloud") -> None:
    """Undo the commands that keep VMs from running, and start those that have crashed too often, until cancelled."""
    async with cloud.connect() as client:
        while True:
            with contextlib.suppress(PlasmaError):
                await failover.resume(client)
                if cloud.store.records(TRASH):
                    await _undelete(cloud, client, cloud.oracles)
                for host in cloud.records(DRAINS, Drain):
                    await hosts.undrain(client, host)
                owners = cloud.records(OWNERS, Owner)
                failed = [name for name, it in owners.items() if it.phase is Phase.FAILED]
                if cloud.has_old_records:  # The store may have lost a restart whose guest was already shutting down.
                    failed += [
                        n for n, it in owners.items() if it.phase is Phase.STOPPED and "powered off" in it.reason
                    ]
                    for copies in cloud.records(COPIES, Copies).values():
                        if copies.server in copies.diverged:  # The backup has a mark that no replica ever saved.
                            await promote_replica(client, copies.vm, copies.server)
                for name, spec in cloud.records(VMS, VmSpec).items():
                    if name in cloud.oracles and (spec.paused or not spec.running or name in failed):
                        await vms.start(client, name)
            await asyncio.sleep(3.0)


STEPS: dict[str, tuple[float, Action]] = {
    "migrate": (4, _migrate),
    "cancel-migration": (0.5, _on_vm(lambda client, vm, _: vms.stay(client, vm))),
    "stop-vm": (0.5, _on_vm(lambda client, vm, rng: vms.stop(client, vm, force=rng.random() < 0.5))),
    "pause-vm": (0.5, _on_vm(lambda client, vm, _: vms.pause(client, vm))),
    "start-vm": (1, _on_vm(lambda client, vm, _: vms.start(client, vm))),
    "restart-vm": (1, _on_vm(lambda client, vm, _: vms.restart(client, vm))),
    "hot-plug": (3, _on_vm(_hot_plug)),
    "reuse-name": (1, _reuse_name),
    "drain": (1, _on_host(lambda client, host, rng: hosts.drain(client, host, disks=rng.random() < 0.7))),
    "undrain": (0.5, _on_host(lambda client, host, _: hosts.undrain(client, host))),
    "remove-host": (0.5, _on_host(lambda client, host, _: hosts.remove(client, host))),
    "confirm-dead": (1, _confirm_dead),
    "promote-replica": (0.5, _promote_replica),
    "set-lease": (0.5, _set_lease),
    "suspend-failover": (0.3, _suspend_failover),
}
