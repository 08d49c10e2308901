"""Operations on the disks, NICs and CD of a VM. The guest releases no device, so it is stopped to remove one."""

import io
from typing import Final

from plasmacloud.lab.targets.cluster.storm.inventory import (
    IMAGE_PREFIX,
    read_replicas,
)
from plasmacloud.lab.targets.cluster.storm.model.disks import DATA, Volume
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, change
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    MIB,
    ensure_running,
    ensure_stopped,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm

_CD: Final = f"{IMAGE_PREFIX}cd"


@operation("DELETE /v1/vms/{name}/disks/{disk}", "POST /v1/vms/{name}/disks", "PUT /v1/vms/{name}/disks/{disk}")
async def recreate_disk(storm: Storm, step: Step) -> None:
    if DATA in storm.disks[step.vm].volumes:
        await _delete_disk(storm, step)
    await _add_disk(storm, step)
    await ensure_running(storm, step.vm)


@operation()
async def add_or_delete_disk(storm: Storm, step: Step) -> None:
    await (_delete_disk if DATA in storm.disks[step.vm].volumes else _add_disk)(storm, step)
    await ensure_running(storm, step.vm)


@operation("PATCH /v1/vms/{name}/disks/{disk}")
async def grow_disk(storm: Storm, step: Step) -> None:
    name = step.pick(*storm.disks[step.vm].volumes)
    key = f"vm/{step.vm}/disk/{name}"
    size = int(storm.facts[key]) + MIB
    await change(storm, f"PATCH /v1/vms/{step.vm}/disks/{name}", {"size_bytes": size}, {key: size})
    storm.disks[step.vm].volumes[name].sizes.add(size)


@operation()
async def detach_or_attach_disk(storm: Storm, step: Step) -> None:
    if DATA not in storm.disks[step.vm].volumes:
        await _add_disk(storm, step)
    await set_attached(storm, step, attached=f"vm/{step.vm}/disk/{DATA}/detached" in storm.facts)
    await ensure_running(storm, step.vm)


async def set_attached(storm: Storm, step: Step, *, attached: bool) -> None:
    if not attached:
        await ensure_stopped(storm, step)
    effects = {f"vm/{step.vm}/disk/{DATA}/detached": None if attached else True}
    await change(storm, f"PATCH /v1/vms/{step.vm}/disks/{DATA}", {"attached": attached}, effects)


async def _add_disk(storm: Storm, step: Step) -> None:
    size = step.pick(2, 3, 4, digit=1) * MIB
    effects = {f"vm/{step.vm}/disk/{DATA}": size}
    await storm.persisting(lambda: _pending_deletion(storm, step.vm), 5)
    if step.pick(True, False):
        await change(storm, f"POST /v1/vms/{step.vm}/disks", {"name": DATA, "size_bytes": size}, effects)
    else:
        await change(storm, f"PUT /v1/vms/{step.vm}/disks/{DATA}?{WAIT}", {"size_bytes": size}, effects)
    storm.disks[step.vm].volumes[DATA] = Volume(sizes={0, size})


async def _pending_deletion(storm: Storm, vm: str) -> str:
    replicas = (await read_replicas(storm.api)).get(storm.disks[vm].uuid)
    return "the name is not free yet" if replicas and DATA in replicas.sizes else ""


async def _delete_disk(storm: Storm, step: Step) -> None:
    await set_attached(storm, step, attached=False)
    storm.capture(step.vm)
    await change(
        storm,
        f"DELETE /v1/vms/{step.vm}/disks/{DATA}?purge=true",
        None,
        storm.facts.removal(f"vm/{step.vm}/disk/{DATA}"),
    )
    storm.disks[step.vm].delete_volume(DATA)


@operation("POST /v1/vms/{name}/nics", "PUT /v1/vms/{name}/nics/{nic}", "DELETE /v1/vms/{name}/nics/{nic}")
async def add_or_remove_nic(storm: Storm, step: Step) -> None:
    key, path = f"vm/{step.vm}/nic/nic1", f"/v1/vms/{step.vm}/nics"
    if key in storm.facts:
        await ensure_stopped(storm, step)
        await change(storm, f"DELETE {path}/nic1?{WAIT}", None, {key: None})
        await ensure_running(storm, step.vm)
    else:
        await change(storm, step.pick(f"POST {path}", f"PUT {path}/nic1?{WAIT}"), {"network": "backend"}, {key: True})


@operation("PATCH /v1/vms/{name}/nics/{nic}")
async def flap_link(storm: Storm, step: Step) -> None:
    if f"vm/{step.vm}/nic/nic1" not in storm.facts:
        await add_or_remove_nic(storm, step)
    for connected in (False, True):
        await change(storm, f"PATCH /v1/vms/{step.vm}/nics/nic1?{WAIT}", {"connected": connected})


@operation("PUT /v1/vms/{name}/cdrom", "DELETE /v1/vms/{name}/cdrom", "PUT /v1/images/{name}")
async def insert_or_eject_cd(storm: Storm, step: Step) -> None:
    key, path = f"vm/{step.vm}/cdrom", f"/v1/vms/{step.vm}/cdrom?{WAIT}"
    if key in storm.facts:
        await change(storm, f"DELETE {path}", None, {key: None})
        return
    if f"image/{_CD}" not in storm.facts:
        await change(storm, f"PUT /v1/images/{_CD}", _empty_iso(), {f"image/{_CD}": True})
    await change(storm, f"PATCH /v1/images/{_CD}", {"shared": True})
    await change(storm, f"PUT {path}", {"image": _CD}, {key: _CD})


def _empty_iso() -> bytes:
    from pycdlib.pycdlib import PyCdlib

    iso, file = PyCdlib(), io.BytesIO()
    iso.new()
    iso.write_fp(file)
    return file.getvalue()
