"""Fills a cluster, first with objects and then with a guest's writes, and deletes that guest."""

import shutil
import struct
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

from plasmacloud.base.tasks import in_background
from plasmacloud.lab.targets.cluster.storm.api import Api, Unavailable
from plasmacloud.lab.targets.cluster.storm.audit import audit_contents
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment
from plasmacloud.lab.targets.cluster.storm.deployment_rig import DeploymentRig
from plasmacloud.lab.targets.cluster.storm.faults.repetition import repeating
from plasmacloud.lab.targets.cluster.storm.healing import heal
from plasmacloud.lab.targets.cluster.storm.inventory import read_replicas
from plasmacloud.lab.targets.cluster.storm.operations.trash import move_to_trash, restore_from_trash
from plasmacloud.lab.targets.cluster.storm.operations.vms import create_vm, ensure_running
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.service_load import ServiceLoad
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, RoundFailed, Storm
from plasmacloud.sandbox.cloud.local_cloud import CloudError

_DRIVE_BYTES: Final = 320 << 20
_WARNING_FREE_BYTES: Final = _DRIVE_BYTES * 14 // 100
_FILLER: Final = "filler"
_DELETED: Final = "deleted"
_FILLER_CODE: Final = bytes.fromhex(
    "31c0 8ed8"  # xor ax, ax; mov ds, ax
    "be207c b80043 cd13 7208"  # again: write the packet at 0x7c20 with the BIOS; jc end
    "668306287c40 ebee"  # add 64 to its sector number; jmp again
    "f4 ebfd"  # end: hlt; jmp end
)
_FILLER_PACKET: Final = struct.pack("<HHIQ", 16, 64, 0x7C00, 1)
_FILLER_IMAGE: Final = (_FILLER_CODE.ljust(32, b"\0") + _FILLER_PACKET).ljust(510, b"\0") + b"\x55\xaa"
"""A guest that writes its whole disk once."""


class SharedDriveDeployment(Deployment):
    """Three machines, each with its store, pool, objects and metrics on one in-memory drive."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 3, sys.executable, ("backup",))
        self.tracked_roles = ()
        self.machines.drives = {self.pool(name).parent: _DRIVE_BYTES for name in self.names}
        for name, server in self.servers.items():
            for role in ("store", "pool", "objects", "metrics"):
                table, path = server.plan.roles[role], str(self.pool(name).with_name(role))
                assert isinstance(table, dict)
                table["data-dir"] = [path] if role == "objects" else path

    def pool(self, name: str) -> Path:
        return self.directory / name / "drive" / "pool"


class FillingRig(DeploymentRig):
    async def drive(self) -> None:
        """Run until the end or the first finding. Raises `WaitTimeout` if no cluster forms."""
        deployment = SharedDriveDeployment(self._data / "full")
        await self._form_cluster(deployment)
        storm = self._new_state(())
        self._journal.round = self.progress.trial = 1
        try:
            async with repeating(partial(_read_consoles, storm), 0.5):
                await self._run(storm, ServiceLoad(deployment, storm.api))
            self.workload.rounds = 1
        except (NotApplicable, Unavailable, CloudError) as error:
            self._journal.check("healing/command", str(error))
        except RoundFailed:
            self._journal.write(f"free bytes: {_free_bytes(storm)}")
        finally:
            self.workload.acknowledged += storm.consoles.writes

    async def _configure(self, deployment: Deployment, api: Api) -> None:
        (image := deployment.directory / "filler.raw").write_bytes(_FILLER_IMAGE.ljust(1 << 20, b"\0"))
        await deployment.set_up("cluster", "failover", "set", "--lease", "20s")
        await deployment.set_up("image", "import", image, "--as", _FILLER, "--no-cloud-init")

    async def _run(self, storm: Storm, load: ServiceLoad) -> None:
        self._begin("creating the VMs")
        await load.prepare()
        for number in range(self.plan.clients):
            await create_vm(storm, Step(1, "launch", f"web{number}", variant=10 * number))
        filler = {"image": _FILLER, "disk_bytes": 32 << 20, "memory_mib": 32, "network": "none", "replicas": 3}
        await _request(storm, "PUT", "", filler)
        await storm.require("healing/replicas", partial(_missing_replicas, storm))
        await self._use_trash(storm)
        async with in_background(load.write(storm)):
            await self._fill(storm, load)
            await load.audit(storm)
            self._begin("deleting the largest VM")
            status = (await storm.api.send("DELETE", f"/v1/vms/{_FILLER}?force=true")).status
            self._journal.check("truth/trash", "" if status == 409 else "a full drive has accepted a VM for the trash")
            await _request(storm, "DELETE", "?force=true&purge=true&wait=60s")
            await heal(storm)
            await storm.require("healing/objects", load.upload_large)
            await load.audit(storm)
        await audit_contents(storm)
        for vm, disk in storm.disks.items():
            boots = len(storm.consoles.guest(disk.uuid).boots)
            self._journal.check("restraint/restart", "" if boots == 1 else f"{vm} has booted {boots} times")
        self._journal.check("healing/command", "; ".join(each.text for each in self.workload.interventions))

    async def _use_trash(self, storm: Storm) -> None:
        """Delete and undelete a VM, and leave it in the trash, which must give it up before the drives are full."""
        self._begin("deleting and undeleting a VM")
        await create_vm(storm, Step(1, "launch", _DELETED))
        await move_to_trash(storm, _DELETED)
        await restore_from_trash(storm, _DELETED)
        await ensure_running(storm, _DELETED)
        await move_to_trash(storm, _DELETED)
        storm.capture(_DELETED)  # This judges the data that the second boot has found.
        storm.facts.apply(storm.facts.removal(f"vm/{_DELETED}"))
        storm.consoles.forget(storm.disks.pop(_DELETED).uuid)

    async def _fill(self, storm: Storm, load: ServiceLoad) -> None:
        self._begin("uploading objects until the warning")
        while max(_free_bytes(storm)) > _WARNING_FREE_BYTES:
            await storm.require("truth/warning", load.upload_large)
        await storm.require("truth/warning", partial(_missing_warning, storm, "nearly full", "objects (", _FILLER))
        self._journal.check("truth/warning", "a guest is paused already" * ("io-error" in await _states(storm)))
        await storm.require("truth/trash", partial(_still_in_trash, storm))
        self._begin("letting a guest fill the rest")
        await _request(storm, "POST", "/stop?force=true&wait=60s")
        await _request(storm, "PATCH", "/disks/root", {"size_bytes": _DRIVE_BYTES})
        await _request(storm, "POST", "/start")
        await storm.require("truth/floor", partial(_still_growing, storm, load))
        await storm.require("truth/floor", partial(_missing_warning, storm, "has a full drive"))
        await storm.api.put({"/lab/still-writable": bytes(100_000)})
        self._journal.check("truth/floor", ", ".join((await storm.api.store_status()).get("errors", ())))
        self._journal.write(f"free bytes: {_free_bytes(storm)}; {await _missing_replicas(storm) or 'all are in sync'}")

    def _begin(self, activity: str) -> None:
        self.progress.doing = activity
        self._journal.write(activity)


async def _read_consoles(storm: Storm) -> None:
    storm.consoles.read()


async def _still_in_trash(storm: Storm) -> str:
    return ", ".join(f"{it['vm']} is still in the trash" for it in await storm.api.get("/v1/trash"))


def _free_bytes(storm: Storm) -> list[int]:
    return [shutil.disk_usage(storm.deployment.visible_pool(name)).free for name in storm.deployment.names]


async def _request(storm: Storm, method: str, path: str, body: object = None) -> None:
    """Send one request about the filler. Raises `NotApplicable`."""
    response = await storm.api.send(method, f"/v1/vms/{_FILLER}{path}", body, timeout_s=90)
    if not 200 <= response.status < 300:
        raise NotApplicable(f"{method} {_FILLER}{path}: {response}")


async def _states(storm: Storm) -> list[str]:
    return [vm["status"]["state"] for vm in await storm.api.get("/v1/vms")]


async def _missing_replicas(storm: Storm) -> str:
    replicas = await read_replicas(storm.api)
    return "; ".join(
        f"{vm['name']} lacks a replica"
        for vm in await storm.api.get("/v1/vms")
        if vm["uuid"] not in replicas or len(replicas[vm["uuid"]].machines) < vm["spec"]["replicas"]
    )


async def _missing_warning(storm: Storm, *phrases: str) -> str:
    advice = [f"{each['subject']} {each['says']}" for each in (await storm.api.get("/v1/status"))["advice"]]
    for name in storm.deployment.names:
        if not any(all(phrase in text for phrase in (f"{name}/drive", *phrases)) for text in advice):
            return f"the status lacks a warning about the drive of {name} with {phrases}: {advice}"
    storm.journal.write("\n".join(advice))
    return ""


async def _still_growing(storm: Storm, load: ServiceLoad) -> str:
    if (await _states(storm)).count("io-error") < 2:
        return "fewer than two guests are paused"
    if "InsufficientStorage" not in (problem := await load.upload_large()):
        return problem or "objects are accepted"
    sample = await storm.api.send("POST", "/write", f"extra value=1 {time.time_ns()}\n".encode(), role="metrics")
    return "" if b"full" in sample.body else f"a sample is answered with {sample}"
