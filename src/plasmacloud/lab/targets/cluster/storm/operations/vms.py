"""Operations on the life cycle and the settings of VMs."""

import asyncio
from collections.abc import Mapping
from typing import Final

from plasmacloud.lab.targets.cluster.storm.api import Response
from plasmacloud.lab.targets.cluster.storm.deployment import BRIDGE, Equipment
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import (
    IMAGE,
    PAUSED,
    RUNNING,
    STOPPED,
)
from plasmacloud.lab.targets.cluster.storm.model.disks import DATA, ROOT, Capture, Disk, Span, Volume
from plasmacloud.lab.targets.cluster.storm.model.facts import Value
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import WAIT, change, insist, send
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm

MIB: Final = 1 << 20
OVN_NETWORK: Final = "filtered"
_FIRST_WRITE_S: Final = 5.0


async def create_vm(
    storm: Storm,
    step: Step,
    image: str = IMAGE,
    root: set[Span] | None = None,
    root_bytes: int = 3 * MIB,
    *,
    labels: Mapping[str, object] | None = None,
    memory_mib: int = 32,
    attempts: int = 1,
) -> None:
    """Create the step's VM from an image whose content is ``root``. The model ignores the settings in ``labels``."""
    key, equipment = f"vm/{step.vm}", storm.equipment
    network = f"bridge:{BRIDGE}" if Equipment.BRIDGES in equipment and "@" not in step.vm else "none"
    settings: dict[str, Value] = {"memory_mib": memory_mib, "network": network}
    settings |= storm.deployment.replica_setting(step.pick(2, 3, digit=1))
    sizes = {ROOT: root_bytes} | step.pick({DATA: 4 * MIB}, {DATA: 3 * MIB}, {}, digit=2)
    disks = {name: {"size_bytes": size} for name, size in sizes.items() if name != ROOT}
    body = {"image": image, "disk_bytes": sizes[ROOT], "disks": disks, **settings, **(labels or {})}
    if Equipment.TPM in equipment:
        body["tpm"] = True
    effects = {key: RUNNING, **{f"{key}/{name}": value for name, value in settings.items()}}
    effects |= {f"{key}/disk/{name}": size for name, size in sizes.items()}
    if step.pick(True, False):
        await change(storm, f"PUT /v1/vms/{step.vm}?{WAIT}", body, effects, attempts)
    else:
        await change(storm, "POST /v1/vms", {"name": step.vm, **body}, effects, attempts)
    await adopt_vm(storm, step.vm, {ROOT: root or {Span()}})


async def adopt_vm(storm: Storm, vm: str, content: Capture) -> None:
    """Add the disk of a VM that was just created to the model. Volumes without ``content`` must be blank."""
    uuid = (await storm.get(f"/v1/vms/{vm}"))["uuid"]
    volumes = {name: Volume(set(content.get(name, {Span()}))) for name in storm.facts.names(f"vm/{vm}/disk")}
    for name, volume in volumes.items():
        volume.sizes = {0, int(storm.facts[f"vm/{vm}/disk/{name}"])}
    storm.disks[vm] = Disk(uuid, volumes)
    for uuids in (storm.uuids, storm.causes.started, storm.causes.moved):
        uuids.add(uuid)
    await _let_guest_write(storm, vm)


def copy_effects(facts: Mapping[str, Value], vm: str, state: str) -> dict[str, Value]:
    """Return the effects of creating ``vm`` as a copy of a VM with these facts."""
    kept = {f"vm/{vm}{rest}": value for rest, value in facts.items() if not rest.startswith("/snapshot/")}
    return kept | {f"vm/{vm}": state}


async def delete_vm(storm: Storm, vm: str) -> None:
    """Purge a VM if it exists, after its security groups, which would keep its name."""
    if vm in storm.disks:
        await _delete_groups(storm, vm)
        storm.capture(vm)
        await change(storm, f"DELETE /v1/vms/{vm}?force=true&purge=true&{WAIT}", None, storm.facts.removal(f"vm/{vm}"))
        storm.consoles.forget(storm.disks.pop(vm).uuid)


def is_on_ovn(storm: Storm, vm: str) -> bool:
    """Return whether a VM is on the network for security groups. It cannot run there, because no host runs OVN."""
    return storm.facts[f"vm/{vm}/network"] == OVN_NETWORK


async def leave_ovn(storm: Storm, vm: str) -> None:
    if is_on_ovn(storm, vm):
        await _delete_groups(storm, vm)
        await change(storm, f"PATCH /v1/vms/{vm}", {"network": "none"}, {f"vm/{vm}/network": "none"})


async def _delete_groups(storm: Storm, vm: str) -> None:
    for group in storm.facts.names(f"vm/{vm}/group"):
        effects = dict.fromkeys(key for key in storm.facts if key.endswith(f"group/{group}"))
        await change(storm, f"DELETE /v1/security-groups/{group}?trial=0", None, effects)


async def ensure_running(storm: Storm, vm: str) -> None:
    await leave_ovn(storm, vm)
    if storm.facts[f"vm/{vm}"] != RUNNING:
        await _set_state(storm, vm, "resume?" if storm.facts[f"vm/{vm}"] == PAUSED else "start?", RUNNING)


async def ensure_stopped(storm: Storm, step: Step) -> None:
    if storm.facts[f"vm/{step.vm}"] != STOPPED:
        storm.causes.started.add(storm.disks[step.vm].uuid)
        await _set_state(storm, step.vm, step.pick("stop?", "stop?force=true&", digit=2), STOPPED)


async def _set_state(storm: Storm, vm: str, action: str, state: str) -> Response:
    response = await change(storm, f"POST /v1/vms/{vm}/{action}{WAIT}", None, {f"vm/{vm}": state})
    await _let_guest_write(storm, vm)
    return response


async def _let_guest_write(storm: Storm, vm: str) -> None:
    """Give a running guest a moment to write, so that the next operation has new data to lose."""
    since_s = storm.now_s()

    async def silent() -> str:
        return "" if storm.has_written(storm.disks[vm].uuid, since_s) else "the guest is silent"

    if storm.facts[f"vm/{vm}"] == RUNNING:
        await storm.persisting(silent, _FIRST_WRITE_S)


@operation("DELETE /v1/vms/{name}", "PUT /v1/vms/{name}", "POST /v1/vms")
async def recreate_vm(storm: Storm, step: Step) -> None:
    await delete_vm(storm, step.vm)
    await create_vm(storm, step)


@operation("POST /v1/vms/{name}/stop", "POST /v1/vms/{name}/start")
async def stop_or_start(storm: Storm, step: Step) -> None:
    if storm.facts[f"vm/{step.vm}"] == STOPPED:
        await ensure_running(storm, step.vm)
    else:
        await ensure_stopped(storm, step)


@operation("POST /v1/vms/{name}/pause", "POST /v1/vms/{name}/resume")
async def pause_or_resume(storm: Storm, step: Step) -> None:
    if storm.facts[f"vm/{step.vm}"] == RUNNING:
        await _set_state(storm, step.vm, "pause?", PAUSED)
    else:
        await ensure_running(storm, step.vm)


@operation("POST /v1/vms/{name}/reset")
async def reset(storm: Storm, step: Step) -> None:
    await _boot_again(storm, step, "reset?")


@operation("POST /v1/vms/{name}/restart")
async def restart(storm: Storm, step: Step) -> None:
    await _boot_again(storm, step, "restart?")


async def _boot_again(storm: Storm, step: Step, action: str) -> None:
    await ensure_running(storm, step.vm)
    uuid = storm.disks[step.vm].uuid
    storm.causes.started.add(uuid)
    guest = storm.consoles.guest(uuid)
    boots = len(guest.boots)
    if (await _set_state(storm, step.vm, action, RUNNING)).is_complete:
        if len(guest.boots) == boots:
            await heal(storm)
        storm.journal.check("truth/restart", f"{step.vm} has not booted again" if len(guest.boots) == boots else "")


@operation("POST /v1/vms/{name}/migrate")
async def migrate(storm: Storm, step: Step) -> None:
    await ensure_running(storm, step.vm)
    source = (await storm.get(f"/v1/vms/{step.vm}"))["status"]["host"]
    target = step.pick(*(name for name in storm.deployment.names if name != source))
    if with_disk := step.pick(False, False, True, digit=1):
        storm.following.add(storm.disks[step.vm].uuid)
    response = await change(storm, f"POST /v1/vms/{step.vm}/migrate?to={target}&with_disk={with_disk}&{WAIT}")
    if response.is_complete:
        host = response.json["status"]["host"]
        problem = f"the migration of {step.vm} to {target} was called complete, but the VM is on {host}"
        storm.journal.check("truth/migration", "" if host == target else problem)


@operation("POST /v1/vms/{name}/cancel-migration", "POST /v1/tasks/{kind}/{subject}/cancel")
async def cancel_migration(storm: Storm, step: Step) -> None:
    await ensure_running(storm, step.vm)
    await send(storm, f"POST /v1/vms/{step.vm}/migrate")
    await asyncio.sleep(step.pick(0.1, 0.3, 0.6, digit=1))
    await change(
        storm, step.pick(f"POST /v1/vms/{step.vm}/cancel-migration", f"POST /v1/tasks/migrate/{step.vm}/cancel")
    )


@operation("PATCH /v1/vms/{name}")
async def set_memory(storm: Storm, step: Step) -> None:
    memory_mib = step.pick(32, 40, 48)
    await change(
        storm, f"PATCH /v1/vms/{step.vm}", {"memory_mib": memory_mib}, {f"vm/{step.vm}/memory_mib": memory_mib}
    )


@operation()
async def delete_protected_vm(storm: Storm, step: Step) -> None:
    """Try to delete a VM that has deletion protection. The next audit requires that it still has its data."""
    request = f"PATCH /v1/vms/{step.vm}"
    if (response := await insist(storm, request, {"deletion_protection": True})).is_refusal:
        raise NotApplicable(f"refused with {response}")
    accepted = (await send(storm, f"DELETE /v1/vms/{step.vm}?force=true")).status in (202, 204)
    storm.journal.check(
        "truth/deletion-protection", f"{step.vm} was deleted although it is protected" if accepted else ""
    )
    await heal(storm)  # A deletion that is still in flight must arrive before the protection ends.
    await insist(storm, request, {"deletion_protection": False})


@operation()
async def set_replicas(storm: Storm, step: Step) -> None:
    key = f"vm/{step.vm}/replicas"
    replicas = 3 if storm.facts.get(key) == 2 else 2
    storm.causes.moved.add(storm.disks[step.vm].uuid)
    await change(storm, f"PATCH /v1/vms/{step.vm}", {"replicas": replicas}, {key: replicas})


@operation("POST /v1/vms/{name}/rename")
async def rename(storm: Storm, step: Step) -> None:
    await delete_vm(storm, step.other_vm)
    await ensure_stopped(storm, step)
    moved = {f"vm/{step.other_vm}{rest}": value for rest, value in storm.facts.below(f"vm/{step.vm}").items()}
    effects = {**moved, **storm.facts.removal(f"vm/{step.vm}")}
    await change(storm, f"POST /v1/vms/{step.vm}/rename?to={step.other_vm}", None, effects)
    storm.disks[step.other_vm] = storm.disks.pop(step.vm)
    await ensure_running(storm, step.other_vm)
