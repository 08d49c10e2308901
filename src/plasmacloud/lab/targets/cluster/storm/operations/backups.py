"""Operations on the backups of VMs. Each verified backup is restored, at the latest when the round ends."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import zstandard

from plasmacloud.lab.targets.cluster.storm.api import Response
from plasmacloud.lab.targets.cluster.storm.healing import heal, machines_return
from plasmacloud.lab.targets.cluster.storm.inventory import (
    RUNNING,
)
from plasmacloud.lab.targets.cluster.storm.model.disks import Capture, between
from plasmacloud.lab.targets.cluster.storm.operations.registry import operation
from plasmacloud.lab.targets.cluster.storm.operations.requests import change, demand, eventually, insist, send
from plasmacloud.lab.targets.cluster.storm.operations.vms import (
    adopt_vm,
    copy_effects,
    delete_vm,
    ensure_running,
    ensure_stopped,
    leave_ovn,
)
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.standbys import audit_standbys, site_item
from plasmacloud.lab.targets.cluster.storm.state import Backup, NotApplicable, Storm

_DESTINATION: Final = "/v1/backup-destinations/default"
_JOB: Final = "/v1/backup-jobs/nightly"


@operation("POST /v1/vms/{name}/backups")
async def back_up(storm: Storm, step: Step) -> None:
    await leave_ovn(storm, step.vm)
    before = storm.capture(step.vm)
    response = await change(storm, f"POST /v1/vms/{step.vm}/backups")
    if not response.is_complete or not response.json["verified"]:
        raise NotApplicable("the backup is not known to be verified")
    _remember(storm, step.vm, response.json["name"], before)


def _remember(storm: Storm, vm: str, name: str, before: Capture) -> None:
    capture = between(before, storm.capture(vm))
    storm.backups.append(Backup(vm, name, capture, storm.facts.below(f"vm/{vm}"), storm.disks[vm].sizes()))


async def _choose(storm: Storm, step: Step) -> Backup:
    if not any(backup.vm == step.vm for backup in storm.backups):
        await back_up(storm, step)
    return step.pick(*(backup for backup in storm.backups if backup.vm == step.vm), digit=1)


async def restore_backup(storm: Storm, backup: Backup, vm: str, *, live: bool = False) -> None:
    """Replace ``vm`` by a new VM from a backup."""
    await delete_vm(storm, vm)
    if may_be_fenced := storm.is_replicated and vm == backup.vm:
        await heal(storm)  # After an unknown outcome, the cluster would not heal without the promotion.
    request = f"POST /v1/vms/{backup.vm}/backups/{backup.name}/restore"
    await change(
        storm, request, {"name": vm, "live" if live else "start": True}, copy_effects(backup.facts, vm, RUNNING)
    )
    backup.was_restored = True
    if may_be_fenced and (await site_item(storm, vm))["role"] == "fenced":
        await demand(storm, "POST /v1/site/promote", {"vms": [vm]})
    await adopt_vm(storm, vm, backup.capture)
    storm.disks[vm].allow_sizes(backup.sizes)
    if may_be_fenced:
        await audit_standbys(storm)  # The status asks for attention until this has demoted the retired standby.
        await heal(storm)


@operation("POST /v1/vms/{name}/backups/{backup}/restore")
async def restore(storm: Storm, step: Step) -> None:
    await restore_backup(storm, await _choose(storm, step), step.pick(step.vm, step.other_vm))


@operation()
async def restore_in_place(storm: Storm, step: Step) -> None:
    await back_up(storm, step)
    backup, disk = storm.backups[-1], storm.disks[step.vm]
    await asyncio.sleep(2)  # The guest writes something that the restore must undo.
    await ensure_stopped(storm, step)
    storm.capture(step.vm)
    storm.causes.moved.add(disk.uuid)
    if step.pick(True, False):
        request = f"POST /v1/vms/{step.vm}/backups/{backup.name}/restore"
        backup.was_restored = (await change(storm, request, {"in_place": True})).is_complete
    else:
        command = "backup", "restore-vm", storm.deployment.backups, step.vm, backup.name, "--in-place", "--yes"
        backup.was_restored = not (await storm.plasma(*command))[0]
    disk.roll_back(backup.capture, acknowledged=backup.was_restored)
    await ensure_running(storm, step.vm)


@operation(*(f"{method} /v1/vms/{{name}}/backups/{{backup}}/hold" for method in ("PUT", "DELETE")))
async def hold_backup(storm: Storm, step: Step) -> None:
    """Hold a backup and delete it at about the same time. If the hold is granted, the backup must stay restorable."""

    async def after(delay_s: float, request: str, body: object = None) -> Response:
        await asyncio.sleep(delay_s)
        return await send(storm, request, body)

    await back_up(storm, step)
    backup, lead_s = storm.backups.pop(), step.pick(0, 0.02, 0.1, 1, -0.02)
    path = f"/v1/vms/{step.vm}/backups/{backup.name}"
    hold, deletion = await asyncio.gather(after(-lead_s, f"PUT {path}/hold", {}), after(lead_s, f"DELETE {path}"))
    if hold.is_complete:
        await heal(storm)
        listed = {it["name"]: it["holds"] for it in await storm.get(f"/v1/vms/{step.vm}/backups")}
        is_kept = listed.get(backup.name) and not deletion.is_complete
        storm.journal.check("data/held-backup", "" if is_kept else f"the held {path} or its hold is gone: {deletion}")
        storm.backups += [backup] if is_kept else []
    await insist(storm, f"DELETE {path}/hold")


def _listed_chunks(file: Path) -> list[str]:
    """Return the chunks in a backup's list. The name of a borrowed one has an underscore before its lender."""
    names = msgspec.json.decode(zstandard.decompress(file.read_bytes()))
    if not isinstance(names, dict):
        return list(names)
    # These are bitmaps, by the name of their first chunk.
    groups = [(*first.split("/"), f"{int(bits, 16):b}"[::-1]) for first, bits in names.items()]
    return [f"{of}/{at}" for of, first, bits in groups for at, bit in enumerate(bits, int(first)) if bit == "1"]


@operation("DELETE /v1/vms/{name}/backups/{backup}")
async def repair_backup(storm: Storm, step: Step) -> None:
    """Damage one of the VM's backups, let a verification find that, take a good one, and delete the damaged one."""
    await back_up(storm, step)
    backup, place = await _choose(storm, step), storm.deployment.backups
    await storm.faults_end()
    storm.backups = [each for each in storm.backups if each.vm != step.vm]
    folder = place / "vms" / step.vm
    names = {name for name in _listed_chunks(folder / "refs" / backup.name) if "_" not in name}
    for other in set(place.glob("vms/*/refs/vm-*Z")).difference(folder.glob("refs/*")):  # Other VMs are to stay intact.
        names -= {name.replace(f"_{step.vm.replace('@', '_')}/", "/") for name in _listed_chunks(other) if "_" in name}
    chunk = max((folder / "chunks" / name for name in sorted(names)), key=lambda each: each.stat().st_size)
    chunk.write_bytes(bytes(chunk.stat().st_size))
    storm.journal.write(f"    overwrote {chunk.relative_to(place)}")
    status, _ = await storm.plasma("backup", "verify", place, backup.name, "--of", f"vms/{step.vm}")
    storm.journal.check("truth/backup-verify", "" if status else f"a damaged backup of {step.vm} passed verification")
    await back_up(storm, step)
    await insist(storm, f"DELETE /v1/vms/{step.vm}/backups/{backup.name}")  # The new one shares its chunks.


@operation(
    *(f"{method} /v1/backup-jobs/{{job}}" for method in ("POST", "PUT", "PATCH", "DELETE")),
    "POST /v1/backup-jobs/{job}/run",
    slow=True,
)
async def run_backup_job(storm: Storm, step: Step) -> None:
    await leave_ovn(storm, step.vm)
    await define_job(storm, keep=100, vms=[step.vm])
    await insist(storm, f"POST {_JOB}", {"at": "hourly"})
    await insist(storm, f"PATCH {_JOB}", {"keep_weekly": 1})
    keep = (await storm.get("/v1/backup-jobs"))[0]["settings"]["keep"]
    storm.journal.check("truth/backup-job", "" if keep == 100 else f"a job's retention has changed from 100 to {keep}")
    await run_job(storm, [step.vm])
    await insist(storm, f"DELETE {_JOB}")


@operation(
    *(f"{method} /v1/snapshot-jobs/{{job}}" for method in ("POST", "PATCH", "DELETE")),
    "POST /v1/snapshot-jobs/{job}/run",
    slow=True,
)
async def run_snapshot_job(storm: Storm, step: Step) -> None:
    """Run a job twice that keeps one snapshot. The next audit shows that the VM's other snapshots have stayed."""
    job, snapshots = "/v1/snapshot-jobs/hourly", f"/v1/vms/{step.vm}/snapshots"

    async def read_job() -> Any:
        return (await storm.get("/v1/snapshot-jobs"))[0]

    async def unfinished() -> str:
        now = await read_job()
        return "" if now["due_ns"] >= now["requested_ns"] else "a requested run of a snapshot job does not end"

    async def taken() -> list[str]:
        return [each["name"] for each in await storm.get(snapshots) if each["name"].startswith("hourly-")]

    in_twelve_hours = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
    await insist(storm, f"POST {job}", {"at": in_twelve_hours, "vms": [step.vm]})
    if (response := await insist(storm, f"PATCH {job}?yes=true", {"keep": 1})).is_refusal:
        raise NotApplicable(f"the job was refused with {response}")
    for _ in range(2):
        await insist(storm, f"POST {job}/run")
        await eventually(storm, "healing/snapshot-job", unfinished)
    result = await read_job()
    await insist(storm, f"DELETE {job}")
    names = await taken()
    is_wrong = len(names) != 1 and not result["problem"] and not result["selected_nothing"]
    storm.journal.check("truth/snapshot-job", f"a job that keeps one snapshot has left {names}" if is_wrong else "")
    for name in names:
        await insist(storm, f"DELETE {snapshots}/{name}")


@operation("PUT /v1/backup-destinations/{destination}", "POST /v1/backup-destinations/{destination}/confirm-key")
async def add_backup_destination(storm: Storm, step: Step) -> None:
    path, body = "/v1/backup-destinations/added", {"place": f"{storm.deployment.backups}-added", "key": "5a" * 32}
    if (response := await insist(storm, f"PUT {path}", body)).is_refusal:
        raise NotApplicable(f"refused with {response}")
    await heal(storm)
    await insist(storm, f"POST {path}/confirm-key", {"key": body["key"]})
    count = sum(it["name"] == "added" and it["encrypted"] for it in await storm.get("/v1/backup-destinations"))
    storm.journal.check("truth/backup-destination", "" if count == 1 else f"a new destination is listed {count} times")
    await insist(storm, f"DELETE {path}")


@operation(
    "DELETE /v1/backup-destinations/{destination}", "POST /v1/backup-destinations/{destination}/rescan", slow=True
)
async def rebuild_backup_catalog(storm: Storm, step: Step) -> None:
    """Forget the destination. The machine that declares it must bring it back, and a scan must find its backups."""

    async def missing() -> str:
        if (response := await insist(storm, f"POST {_DESTINATION}/rescan")).is_refusal:
            return f"the scan is refused with {response}"
        sources = {each["source"] for each in await storm.get("/v1/backup-catalog")}
        return "" if f"vms/{step.vm}" in sources else f"the catalogue lacks the backups of {step.vm}"

    configs = [server.plan.config for server in storm.deployment.servers.values()]
    if not any(file.exists() and str(storm.deployment.backups) in file.read_text() for file in configs):
        raise NotApplicable("the machine that declared the destination has been replaced")
    await back_up(storm, step)
    if (response := await insist(storm, f"DELETE {_DESTINATION}")).is_refusal:
        raise NotApplicable(f"the deletion was refused with {response}")
    await machines_return(storm)
    storm.journal.check("healing/backup-catalog", await storm.persisting(missing, 3 * storm.deadline_s))


@operation(
    "PATCH /v1/backup-coverage",
    "POST /v1/backup-destinations/{destination}/prune",
    "POST /v1/backup-destinations/{destination}/verify",
    slow=True,
    staged=True,
)
async def prune_backups(storm: Storm, step: Step) -> None:
    """Run the job three times, once without the VM, and prune to the newest backup, which must stay restorable.

    In some variants, the oldest backup is held, and must stay too.
    """

    async def unpruned() -> str:
        response = await send(storm, f"POST {_DESTINATION}/prune")
        return "; ".join(response.json["problems"]) if response.is_complete else f"the pruning fails with {response}"

    source, known = f"vms/{step.vm}", len(storm.backups)
    if (await insist(storm, "GET /v1/backup-coverage")).status == 404:
        raise NotApplicable("an earlier release lacks these routes")
    await ensure_running(storm, step.vm)
    await heal(storm)
    await define_job(storm, keep=100, vms=[step.vm])
    for excluded in (False, True, False):
        await demand(storm, "PATCH /v1/backup-coverage", {"sources": [source], "excluded": excluded})
        count, problem = len(storm.backups), await run_job(storm, [step.vm])
        wrong = f"the job {'backed up the excluded' if excluded else 'left out'} {step.vm}: {problem or 'no error'}"
        storm.journal.check("truth/backup-exclusion", wrong if (len(storm.backups) > count) == excluded else "")
    made = [backup.name for backup in storm.backups[known:]]
    held = made[:-1][: step.pick(0, 1)]
    for name in held:
        await demand(storm, f"PUT /v1/vms/{step.vm}/backups/{name}/hold", {})
    await define_job(storm, keep=1, vms=[step.vm])
    await storm.release_faults()
    await eventually(storm, "healing/prune", unpruned)
    await demand(storm, f"POST {_DESTINATION}/verify", {"of": source, "name": max(made, default=None)})
    await insist(storm, f"DELETE {_JOB}")
    listed = {each["name"] for each in await storm.get(f"{_DESTINATION}/backups?of={source}")}
    kept = [name for name in made if name in listed]
    storm.journal.check("truth/prune", "" if kept == held + made[-1:] else f"of the backups {made}, {kept} remain")
    for name in held:
        await insist(storm, f"DELETE /v1/vms/{step.vm}/backups/{name}/hold")
    storm.backups = [it for it in storm.backups if not it.is_from_job or (it.vm == step.vm and it.name in kept)]


async def define_job(storm: Storm, **settings: object) -> None:
    """Create the backup job, at a time of day that the run does not reach."""
    in_twelve_hours = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
    if (response := await insist(storm, f"PUT {_JOB}?yes=true", {"at": in_twelve_hours, **settings})).is_refusal:
        raise NotApplicable(f"the job was refused with {response}")


async def run_job(storm: Storm, vms: Sequence[str]) -> str:
    """Run the backup job, add its verified backups of these VMs to the model, and return its problem, if any."""

    async def read_job() -> Any:
        return (await storm.get("/v1/backup-jobs"))[0]

    async def verified() -> set[tuple[str, str]]:
        return {(vm, it["name"]) for vm in vms for it in await storm.get(f"/v1/vms/{vm}/backups") if it["verified"]}

    async def unfinished() -> str:
        has_ended = (await read_job())["finished_ns"] != previous_ns
        return "" if has_ended else "a requested run of a backup job does not end"

    earlier, previous_ns = await verified(), (await read_job())["finished_ns"]
    before = {vm: storm.capture(vm) for vm in vms}
    await insist(storm, f"POST {_JOB}/run")
    await machines_return(storm)
    storm.journal.check("healing/backup-job", await storm.persisting(unfinished, 3 * storm.deadline_s))
    for vm, name in sorted(await verified() - earlier):
        _remember(storm, vm, name, before[vm])
        storm.backups[-1].is_from_job = True
    return str((await read_job())["problem"])
