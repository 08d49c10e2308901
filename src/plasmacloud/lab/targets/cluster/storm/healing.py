"""The healing property: once the faults have ended, the cluster becomes fully protected or names the remedy."""

import re
import shlex
import time
from typing import Any, Final

from plasmacloud.lab.targets.cluster.storm.deployment import DEFAULT_POOL
from plasmacloud.lab.targets.cluster.storm.inventory import RUNNING, Replicas, read_replicas, wanted_state
from plasmacloud.lab.targets.cluster.storm.model.disks import ROOT
from plasmacloud.lab.targets.cluster.storm.state import RoundFailed, Storm

_REMEDY: Final = re.compile(r"`(plasma (?:pool (?!list)|vm start|vm stop|disk replaced)[^`]*)`")
_REMEDY_AFTER_S: Final = 20.0
"""How long the cluster must keep naming a command before the storm runs it."""
_ARRIVALS: Final = "0-arrivals"
"""The hidden volume that a disk has during a live restore."""
BOOT_S: Final = 240.0
"""Booting a machine takes far more CPU time than any repair, so it has a deadline of its own."""


async def machines_return(storm: Storm) -> None:
    """Wait until the faults have ended and every role is ready. Raises `RoundFailed`."""

    async def problem() -> str:
        return "; ".join(storm.deployment.problems())

    await storm.faults_end()
    await storm.require("healing/role-down", problem, BOOT_S, local=True)


async def heal(storm: Storm, since_s: float | None = None) -> None:
    """Wait until the cluster is whole, and run the commands that it recommends. Raises `RoundFailed`.

    Every running guest must have written after ``since_s``, by default after the machines have returned.
    """
    await machines_return(storm)
    healing = _Healing(storm, since_s)
    problem = await storm.persisting(healing.problem)
    if problem and healing.applied:
        problem = await storm.persisting(healing.problem)
    storm.journal.check(healing.rule, problem)
    if problem:
        raise RoundFailed
    storm.journal.observations.healing_ms.append((time.monotonic() - healing.began_s) * 1000)


class _Healing:
    """One wait for the cluster. ``rule`` classifies the latest problem."""

    def __init__(self, storm: Storm, since_s: float | None) -> None:
        self.rule = ""
        self.began_s = storm.now_s()
        self._since_s = since_s or self.began_s
        self.applied: set[str] = set()
        self._storm = storm
        self._recommended_s: dict[str, float] = {}

    async def problem(self) -> str:
        self.rule = "healing/unavailable"
        api = self._storm.api
        vms, replicas, specs = await api.get("/v1/vms"), await read_replicas(api), await api.records("vms")
        for item in (await api.get("/v1/site"))["items"] if self._storm.is_replicated else ():
            if not item["other_role"] and "plasma site resume" in item["problem"]:  # An outage preceded its standby.
                await self._apply([f"plasma site resume {item['name']} --yes"])
                return f"{item['name']}: {item['problem']}"
        for vm in vms:
            if problem := self._vm_problem(vm, replicas.get(vm["uuid"]), specs.get(vm["name"], {})):
                await self._apply(_REMEDY.findall(vm["status"]["reason"]))
                self.rule, text = problem
                return f"{vm['name']} {text}"
        for vm in vms:
            for snapshot in await api.get(f"/v1/vms/{vm['name']}/snapshots"):
                if snapshot["name"].startswith("temporary~"):
                    self.rule = "leftovers/temporary-snapshot"
                    return f"the snapshot {snapshot['name']} of {vm['name']} has outlived its command"
                if snapshot["state"] != "ready":
                    self.rule = "healing/snapshot"
                    return f"the snapshot {snapshot['name']} of {vm['name']} is {snapshot['state']}"
        status = await api.get("/v1/status")
        self.rule = "healing/unprotected"
        if status["may_die"] and all(host["may_die"] for host in status["hosts"]):
            return ""
        await self._apply([advice["command"] for advice in status["advice"] if advice["cures"]])
        return "; ".join([status["sentence"], *(f"{it['subject']} {it['says']}" for it in status["advice"])])

    def _vm_problem(self, vm: Any, replicas: Replicas | None, record: Any) -> tuple[str, str] | None:
        status, spec = vm["status"], vm["spec"]
        reason = f" ({status['reason']})" if status["reason"] else ""
        if status["state"] != wanted_state(vm):
            return f"healing/vm-{status['state']}", f"is {status['state']}{reason}"
        if status["state"] == RUNNING and not self._storm.has_written(vm["uuid"], self._since_s):
            return "healing/vm-stalled" if reason else "truth/no-progress", f"is running, but writes nothing{reason}"
        if replicas is None:  # A VM that has never run may have no disk yet.
            return None
        if record.get("rollback"):
            return "healing/rollback", f"has an unfinished rollback{reason}"
        if _ARRIVALS in replicas.sizes:
            return "healing/live-restore", f"still depends on its backup{reason}"
        wanted = spec["replicas"] or (1 if spec["pool"] == DEFAULT_POOL else 2)  # Only a storm on Ceph sets none.
        if len(replicas.machines) != wanted or replicas.is_resyncing:
            return "healing/replicas", f"has {len(replicas.machines)} of {wanted} replicas in sync{reason}"
        sizes = {ROOT: spec["disk_bytes"], **{name: disk["size_bytes"] for name, disk in spec["disks"].items()}}
        if status["state"] == RUNNING and any(replicas.sizes.get(name, -1) < size for name, size in sizes.items()):
            return "healing/volumes", f"has the volumes {replicas.sizes} instead of {sizes}{reason}"
        return None

    async def _apply(self, commands: list[str]) -> None:
        now_s = time.monotonic()
        self._recommended_s = {it: self._recommended_s.get(it, now_s) for it in commands if it.startswith("plasma ")}
        for command, since_s in self._recommended_s.items():
            if command not in self.applied and now_s - since_s > _REMEDY_AFTER_S:
                self.applied.add(command)
                self._storm.journal.intervene(f"the cluster asked for `{command}`")
                self._storm.causes.started |= self._storm.uuids
                self._storm.causes.moved |= self._storm.uuids
                await self._storm.plasma(*shlex.split(command)[1:])
                return
