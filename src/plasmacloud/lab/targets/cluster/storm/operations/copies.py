"""Operations on snapshots, clones, images and imports."""

import asyncio
import json

from msgspec.structs import replace

from plasmacloud.guests.scribe import disk_content
from plasmacloud.lab.targets.cluster.storm.inventory import (
    IMAGE_PREFIX,
    PAUSED,
    RUNNING,
    STOPPED,
)
from plasmacloud.lab.targets.cluster.storm.model.disks import DATA, ROOT, Span, between, wrong_sizes
from plasmacloud.lab.targets.cluster.storm.model.facts import Value
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, change
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    MIB,
    adopt_vm,
    copy_effects,
    create_vm,
    delete_vm,
    ensure_stopped,
    is_on_ovn,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import Storm


def _snapshot_name(step: Step) -> str:
    return step.pick("first", "first", "second", digit=1)


@operation("POST /v1/vms/{name}/snapshots", "DELETE /v1/vms/{name}/snapshots/{snapshot}")
async def snapshot(storm: Storm, step: Step) -> None:
    await renew_snapshot(storm, step, purge=False)


async def renew_snapshot(storm: Storm, step: Step, *, purge: bool) -> None:
    """Take a snapshot, after deleting any earlier one of that name."""
    name, disk = _snapshot_name(step), storm.disks[step.vm]
    key, path = f"vm/{step.vm}/snapshot/{name}", f"/v1/vms/{step.vm}/snapshots"
    if key in storm.facts:
        await change(storm, f"DELETE {path}/{name}{'?purge=true' * purge}", None, {key: None})
        disk.snapshots.pop(name, None)
    before = storm.capture(step.vm)
    await change(storm, f"POST {path}", {"name": name}, {key: True})
    capture, listed = between(before, storm.capture(step.vm)), (await storm.get(f"{path}/{name}"))["disks"]
    # A volume that was only just added may not exist yet.
    disk.snapshots[name] = {volume: it for volume, it in capture.items() if volume in listed or it != {Span()}}
    disk.snapshot_sizes[name] = disk.sizes()
    problem = wrong_sizes(disk.snapshot_sizes[name], listed)
    storm.journal.check("truth/snapshot-size", problem and f"in the new snapshot {name} of {step.vm}, {problem}")


@operation("POST /v1/vms/{name}/snapshots/{snapshot}/rollback")
async def rollback(storm: Storm, step: Step) -> None:
    name, disk = _snapshot_name(step), storm.disks[step.vm]
    if name not in disk.snapshots:
        await snapshot(storm, step)
        await asyncio.sleep(2)  # The guest writes something that the rollback must undo.
    if storm.facts[f"vm/{step.vm}"] == PAUSED or step.pick(False, False, True):
        await ensure_stopped(storm, step)
    storm.capture(step.vm)
    storm.causes.started.add(disk.uuid)
    storm.causes.moved.add(disk.uuid)
    response = await change(storm, f"POST /v1/vms/{step.vm}/snapshots/{name}/rollback?force=true&{WAIT}")
    is_acknowledged = response.status in (200, 202)
    disk.roll_back(disk.snapshots[name], acknowledged=is_acknowledged)
    disk.allow_sizes(disk.snapshot_sizes[name])
    if not is_acknowledged and not (await storm.get(f"/v1/vms/{step.vm}"))["spec"]["running"]:
        storm.facts.apply({f"vm/{step.vm}": STOPPED})  # The power-off is a step of its own, which comes first.


@operation("POST /v1/vms/{name}/clone")
async def clone(storm: Storm, step: Step) -> None:
    await delete_vm(storm, step.other_vm)
    disk, state = storm.disks[step.vm], STOPPED if is_on_ovn(storm, step.vm) else step.pick(RUNNING, RUNNING, STOPPED)
    name = _snapshot_name(step)
    has_only_root = disk.volumes.keys() == {ROOT} and f"vm/{step.vm}/cdrom" not in storm.facts
    if name not in disk.snapshots or not has_only_root or DATA in disk.snapshots[name]:
        name = ""  # The model does not predict the settings of a data disk or CD that was replaced since the snapshot.
    elif len(disk.snapshot_sizes[name][ROOT] - {0}) > 1:
        name = ""  # The snapshot was taken while the disk was growing, so the clone could have either size.
    body = {"name": step.other_vm, "snapshot": name, "running": state == RUNNING}
    effects = copy_effects(storm.facts.below(f"vm/{step.vm}"), step.other_vm, state)
    if name:  # The VM's disk may have grown since the snapshot.
        effects[f"vm/{step.other_vm}/disk/{ROOT}"] = max(disk.snapshot_sizes[name][ROOT])
    before = storm.capture(step.vm)
    await change(storm, f"POST /v1/vms/{step.vm}/clone?{WAIT}", body, effects)
    await adopt_vm(storm, step.other_vm, disk.snapshots[name] if name else between(before, storm.capture(step.vm)))
    if not name:
        storm.disks[step.other_vm].allow_sizes(disk.sizes())


@operation("POST /v1/vms/{name}/image", "DELETE /v1/images/{name}", "PATCH /v1/images/{name}")
async def make_image(storm: Storm, step: Step) -> None:
    """Make an image of the VM under a name that may have been used before, and launch a VM from it."""
    image = IMAGE_PREFIX + step.vm
    await delete_vm(storm, step.other_vm)
    if f"image/{image}" in storm.facts:
        await change(storm, f"DELETE /v1/images/{image}", None, {f"image/{image}": None})
    before = storm.capture(step.vm)
    await change(storm, f"POST /v1/vms/{step.vm}/image", {"name": image}, {f"image/{image}": True})
    root, size = between(before, storm.capture(step.vm))[ROOT], int(storm.facts[f"vm/{step.vm}/disk/{ROOT}"])
    if "@" not in image:
        await change(storm, f"PATCH /v1/images/{image}", {"shared": True})
    await create_vm(storm, replace(step, vm=step.other_vm), image, root, size)


@operation("PUT /v1/vms/{name}/import")
async def import_vm(storm: Storm, step: Step) -> None:
    """Import a second VM, which stays stopped until another operation starts it."""

    def frame(message: object) -> bytes:
        encoded = json.dumps(message).encode()
        return len(encoded).to_bytes(4) + encoded

    name, key, content = step.other_vm, f"vm/{step.other_vm}", disk_content(boot_sector=storm.boot_sector)
    await delete_vm(storm, name)
    settings: dict[str, Value] = {"memory_mib": 32, "network": "none"}
    settings |= storm.deployment.replica_setting(step.pick(2, 3))
    body = frame({"vm": {"name": name, "image": "blank", "running": False, "disk_bytes": 3 * MIB, **settings}})
    body += frame({"disk": ROOT, "offset": 0, "length": len(content)}) + content + bytes(4)
    effects: dict[str, Value] = {key: STOPPED, f"{key}/disk/{ROOT}": 3 * MIB}
    effects |= {f"{key}/{setting}": value for setting, value in settings.items()}
    await change(storm, f"PUT /v1/vms/{name}/import", body, effects)
    await adopt_vm(storm, name, {ROOT: {Span()}})
