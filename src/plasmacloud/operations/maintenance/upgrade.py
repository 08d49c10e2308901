"""Upgrade this machine: take the lock, drain it, try the new release, accept or roll back, and bring the VMs back.

A release is recorded as rejected from before its trial until it has passed. If it crashes a machine so badly that the
failure cannot be reported, the other machines still refuse to upgrade to it.
"""

from pathlib import Path
from typing import Final

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.client import Txn, put
from plasmacloud.client.key_queue import Turn
from plasmacloud.cluster import records
from plasmacloud.cluster.records import RejectedRelease
from plasmacloud.cluster.supervisor.releases import Release, accept, accepted_release
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, hold
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.vmc.controller.drain import progress
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.convergence import NotConverging, has_moved, has_stayed
from plasmacloud.vmc.service.evacuated_vms import read_evacuated_vms
from plasmacloud.vmc.service.protection import join_names

REASON: Final = "plasma upgrade"
"""The reason recorded for an upgrade's drain. A drain with any other reason is the operator's, and is kept."""
_TURN_S: Final = 24 * 3600.0
_MOVES_S: Final = 3600.0
_RESTART_S: Final = 120.0
_SETTLE_S: Final = 2.0


class RolledBack(PlasmaError):
    """The upgrade failed, and the machine runs its previous release."""


class Unfinished(PlasmaError):
    """The machine is unhealthy after the upgrade, and stays drained."""

    exit_code = ExitCode.INCOMPLETE


class Upgrade:
    """An upgrade of this machine to one release.

    The release must become healthy within ``within_s`` and stay healthy for ``steady_s``. ``again`` retries a release
    that was rejected before.
    """

    def __init__(self, site: Site, release: Release, *, within_s: float, steady_s: float, again: bool) -> None:
        self._site = site
        self._release = release
        self._within_s = within_s
        self._steady_s = steady_s
        self._again = again
        self.name = Path(release.environment).name

    @property
    def done(self) -> bool:
        """Whether the machine has accepted this release."""
        return accepted_release(self._site.run_dir) == self._release

    async def check(self) -> None:
        """Raise `NotNow` if the release was rejected, or if the machine cannot be taken down now."""
        found = (await self._site.client.get(records.REJECTED + self.name)).first
        if found is not None and not self._again:
            why = records.decode(found.value, RejectedRelease)
            raise NotNow(f"{self.name} failed on {why.machine}: {why.problem}", hint="use --again to retry it")
        if problem := await self._site.wait(self._site.why_needed, _SETTLE_S):
            raise NotNow(f"{self._site.name} cannot be taken down now: {problem}", hint="plasma status")

    async def run(self) -> None:
        """Run or resume the upgrade. Raises `NotNow`, `RolledBack`, `Unfinished` or `ClientError`."""
        site, say = self._site, self._site.say
        async with recording(site.client, "upgrade", site.name, "host") as task:
            task.result, site.say = f"upgraded to {self.name}", task.tee(say)
            try:
                await self._run_in_turn()
            finally:
                site.say = say

    async def _run_in_turn(self) -> None:
        site = self._site
        async with site.turn("upgrade", _TURN_S) as turn:
            problem = ""
            if not self.done:
                await self.check()
                problem = await self._drain() or await self._try(turn)
            if unhealthy := await site.wait(
                site.why_unhealthy, max(self._within_s, _RESTART_S), _SETTLE_S, while_resyncing=True
            ):
                hint = f"check its log; once it is healthy, run: plasma host undrain {site.name} --bring-back"
                raise Unfinished(f"{site.name} is unhealthy: {unhealthy}", hint=hint)
            if not problem:
                await site.client.delete(records.REJECTED + self.name)
            await self._undrain()
        if problem:
            raise RolledBack(f"{site.name} stays on its previous release: {problem}")

    async def _drain(self) -> str:
        """Drain the host. Return why that failed, or ""."""
        site, vms = self._site, self._site.guests()
        host = site.cloud.current().inventory.hosts.get(site.name)
        if host is None:
            return ""
        if not host.closed:
            await hosts.drain(site.client, site.name, reason=REASON, disks=False)
        site.say(f"draining: {join_names(vms) or 'no VMs'}")

        def leaving() -> str:
            now = site.cloud.current().inventory
            under_way = not now.hosts[site.name].closed or progress(now, site.name, vms).leaving
            return "its VMs did not move in time" if under_way else ""

        late = await site.wait(leaving, _MOVES_S)
        end = progress(site.cloud.current().inventory, site.name, vms)
        for vm in end.restarted:
            site.say(f"{vm} could not migrate, and was {'powered off and ' if vm in end.powered_off else ''}restarted")
        stuck = "; ".join(f"{vm}: {why}" for vm, why in (end.staying | end.down).items())
        return late or stuck or await site.wait(site.why_unhealthy, self._within_s, while_resyncing=True)

    async def _try(self, turn: Turn) -> str:
        """Run the release on trial. Return why it was rolled back, or "" if it was accepted."""
        site = self._site
        await self._reject(turn, "its trial has not finished")
        site.say(f"starting {self.name} on trial")
        with hold(site.run_dir, TRIAL, self._release.environment):
            problem = await site.wait(site.why_unhealthy, self._within_s, self._steady_s, while_resyncing=True)
            if not problem:
                accept(site.run_dir, self._release)
        site.say(f"rolling back: {problem}" if problem else f"{self.name} is healthy and was accepted")
        if problem:
            await self._reject(turn, problem)
        return problem

    async def _reject(self, turn: Turn, problem: str) -> None:
        note = records.encode(RejectedRelease(machine=self._site.name, problem=problem))
        txn = Txn().when(turn.fence).then(put(records.REJECTED + self.name, note))
        if not (await self._site.client.txn(txn)).succeeded:
            raise Unfinished("the maintenance lock was lost during a store outage", hint="run the command again")

    async def _undrain(self) -> None:
        site = self._site
        host = site.cloud.current().inventory.hosts.get(site.name)
        if host is None or host.drain is None or host.drain.reason != REASON:
            return
        away = await read_evacuated_vms(site.client, site.name)
        await hosts.undrain(site.client, site.name)
        for vm in away:
            try:
                await self._bring_back(vm)
            except (vm_service.VmError, NotConverging) as error:  # it was stopped or deleted meanwhile
                site.say(str(error))
            site.say(f"{vm} is back" if vm in site.guests() else f"{vm} stays where it is")

    async def _bring_back(self, name: str) -> None:
        ordered = await vm_service.migrate(self._site.client, name, self._site.name)

        def moving() -> str:
            vm = self._site.cloud.current().inventory.vms.get(name)
            return "" if vm is None or has_stayed(vm, ordered) or has_moved(vm, ordered) else "it is migrating"

        await self._site.wait(moving, _MOVES_S)
