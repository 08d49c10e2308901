"""Upgrade this machine: take the lock, drain it, try the new release, accept or roll back, and bring the VMs back.

A release is recorded as rejected from before its trial until it has passed. If it crashes a machine so badly that the
failure cannot be reported, the other machines still refuse to upgrade to it.

Going back takes the same steps without a trial, because the machine has run that release before. The release level
cannot rise while the lock is held.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Final, TypeVar

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import ClientError, Txn, delete, put
from plasmacloud.client.key_queue import Turn
from plasmacloud.cluster import records
from plasmacloud.cluster.records import RejectedRelease
from plasmacloud.cluster.supervisor.forced_restart import restart_supervisor
from plasmacloud.cluster.supervisor.releases import Release, accept, accepted_release, locate_accepted, set_previous
from plasmacloud.cluster.supervisor.supervisor_locks import TRIAL, hold
from plasmacloud.common.tasks.recorder import recording
from plasmacloud.operations.maintenance.machine import LAPSE_S, NotNow, Site
from plasmacloud.operations.maintenance.rollout.waves import Waves
from plasmacloud.operations.maintenance.upgrade_path import require_path
from plasmacloud.vmc.controller.drain import DrainWait, progress
from plasmacloud.vmc.controller.migration import MIGRATIONS_PER_HOST
from plasmacloud.vmc.model.records import DEFAULT_STOP_TIMEOUT_S, UPGRADE
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service import vms as vm_service
from plasmacloud.vmc.service.convergence import NotConverging, has_moved, has_stayed
from plasmacloud.vmc.service.drain_forecast import forecast_drain
from plasmacloud.vmc.service.evacuated_vms import read_evacuated_vms
from plasmacloud.vmc.service.machine_loss import join_names

TURN_S: Final = 24 * 3600.0
"""How long to wait for each machine that may be ahead in the queue."""
_STALL_S: Final = 3600.0
"""How long to wait for VMs while no migration advances."""
_RESTART_S: Final = 120.0
_SETTLE_S: Final = 2.0
_RETRY_S: Final = 1.0

T = TypeVar("T")


class RolledBack(PlasmaError):
    """The upgrade failed, and the machine runs the release that it ran before."""


class Unfinished(PlasmaError):
    """The machine is unhealthy after the upgrade, and stays drained."""

    exit_code = ExitCode.INCOMPLETE


class Upgrade:
    """An upgrade of this machine to one release.

    The release must become healthy within ``within_s`` and stay healthy for ``steady_s``. ``again`` retries a release
    that was rejected before. ``version`` is the release's version, and ``back`` means that the machine returns to it.
    ``wave`` names all machines that are upgraded together, if there are several.
    """

    def __init__(
        self,
        site: Site,
        release: Release,
        version: str,
        *,
        within_s: float,
        steady_s: float,
        again: bool,
        back: bool,
        wave: Collection[str] = (),
    ) -> None:
        self._version = version
        self._back = back
        self._site = site
        self._release = release
        self._within_s = within_s
        self._steady_s = steady_s
        self._again = again
        self.name = Path(release.environment).name
        self._wave = frozenset(wave)
        self._rejections = records.REJECTED + self.name
        self._own_rejection = f"{self._rejections}/{site.name}" if wave else self._rejections

    @property
    def done(self) -> bool:
        """Whether the machine has accepted this release."""
        return accepted_release(self._site.run_dir) == self._release

    async def check(self) -> None:
        """Raise `NotNow` if the release may not run here, or if the machine cannot be taken down now."""
        site = self._site
        await _insist(lambda: require_path(site.client, self._version, site.run_dir))
        for kv in (
            () if self._again or self._back else await _insist(lambda: site.client.get(self._rejections, prefix=True))
        ):
            why = records.decode(kv.value, RejectedRelease)
            is_this_release = f"{kv.key.decode()}/".startswith(f"{self._rejections}/")
            if is_this_release and not (why.machine in self._wave and why.is_on_trial):
                raise NotNow(f"{self.name} failed on {why.machine}: {why.problem}", hint="use --again to retry it")
        # A role that is not ready may be the very reason for going back. In a wave, the others may already be down.
        why_not = site.why_degraded if self._back else self._why_not_together if self._wave else site.why_needed
        if problem := await site.outwait(why_not):
            raise NotNow(f"{site.name} cannot be taken down now: {problem}", hint="plasma status")

    def _why_not_together(self) -> str:
        return Waves(self._site.cloud.current()).obstacle(self._wave) if self._wave else ""

    async def run(self) -> None:
        """Run or resume the upgrade. Raises `NotNow`, `RolledBack`, `Unfinished` or `ClientError`."""
        site, say = self._site, self._site.say
        async with recording(site.client, "upgrade", site.name, "host") as task:
            task.result, site.say = f"{'went back' if self._back else 'upgraded'} to {self.name}", task.tee(say)
            try:
                await self._run_in_turn()
            finally:
                site.say = say

    async def _run_in_turn(self) -> None:
        site = self._site
        wait_s = TURN_S * max(1, len(site.cloud.current().inventory.hosts))
        async with site.shared_turn(self._wave) if self._wave else site.turn("upgrade", wait_s) as turn:
            problem = ""
            if not self.done:
                await self.check()
                problem = await self._drain() or await self._await_safety()
                problem = problem or await (self._go_back(turn) if self._back else self._try(turn))
            if unhealthy := await site.wait(
                site.why_unhealthy, max(self._within_s, _RESTART_S), _SETTLE_S, while_resyncing=True
            ):
                hint = f"check its log; once it is healthy, run: plasma host undrain {site.name} --bring-back"
                raise Unfinished(f"{site.name} is unhealthy: {unhealthy}", hint=hint)
            if not problem:
                await self._clear_rejections()
            await self._undrain()
        if problem:
            raise RolledBack(f"{site.name} stays on its previous release: {problem}")

    async def _clear_rejections(self) -> None:
        """Withdraw this machine's rejection. Only a retry withdraws those of a wave's other machines."""
        own = delete(self._rejections), delete(f"{self._rejections}/{self._site.name}")
        others = [delete(f"{self._rejections}/", prefix=True)] * self._again
        await _insist(lambda: self._site.client.txn(Txn().then(*own, *others)))

    async def _drain(self) -> str:
        """Drain the host. Return why that failed, or ""."""
        site, vms = self._site, self._site.guests()
        host = site.cloud.current().inventory.hosts.get(site.name)
        if host is None:
            return ""
        for vm in forecast_drain(site.cloud.current().inventory, site.name).restarts:
            site.say(f"{vm} will be restarted, because it cannot migrate")
        if not host.drained:
            await _insist(lambda: hosts.drain(site.client, site.name, reason=UPGRADE, disks=False))
        site.say(f"draining: {join_names(vms) or 'no VMs'}")
        wait, known = DrainWait(), site.cloud.current().inventory.vms
        shutdowns_s = sum(
            vm.spec.guest_timeout_s(DEFAULT_STOP_TIMEOUT_S) for name, vm in known.items() if name in vms and vm.spec
        )

        def leaving() -> str:
            now = site.cloud.current().inventory
            is_over = now.hosts[site.name].drained and wait.is_over(progress(now, site.name, vms), time.monotonic())
            return "" if is_over else "its VMs did not move in time"

        late = await site.wait(leaving, _STALL_S + shutdowns_s, while_migrating=True)
        end = progress(site.cloud.current().inventory, site.name, vms)
        for vm in end.restarted:
            site.say(f"{vm} could not migrate, and was {'powered off and ' if vm in end.powered_off else ''}restarted")
        stuck = "; ".join(f"{vm}: {why}" for vm, why in (end.staying | end.down).items())
        return late or stuck

    async def _await_safety(self) -> str:
        """Return why the machine cannot restart now, or "". Replicas may have failed or moved during the drain."""
        site = self._site
        why_not = site.why_degraded if self._back else site.why_unhealthy
        return await site.wait(lambda: why_not() or self._why_not_together(), self._within_s, while_resyncing=True)

    async def _try(self, turn: Turn) -> str:
        """Run the release on trial. Return why it was rolled back, or "" if it was accepted."""
        site, before = self._site, self._current_release()
        await self._reject(turn, "its trial has not finished", is_on_trial=True)
        site.say(f"starting {self.name} on trial")
        with hold(site.run_dir, TRIAL, self._release.environment):
            if not (problem := await self._why_failed()):
                if before is not None:
                    set_previous(site.run_dir, before)
                accept(site.run_dir, self._release)
        if problem:
            await self._await_rollback(problem)
            await self._reject(turn, problem)
        else:
            site.say(f"{self.name} is healthy and was accepted")
        return problem

    async def _go_back(self, turn: Turn) -> str:
        """Accept the release at once. Return why that was undone, or ""."""
        site, before = self._site, self._current_release()
        await self._commit(turn, Txn())  # The lock was never lost, so the level is still the one that was checked.
        site.say(f"going back to {self.name}")
        accept(site.run_dir, self._release)
        if (problem := await self._why_failed()) and before is not None:
            accept(site.run_dir, before)
            await self._await_rollback(problem)
            return problem
        return ""

    def _current_release(self) -> Release | None:
        state = self._site.state()
        return locate_accepted(self._site.run_dir, state.supervisor if state else 0)

    async def _why_failed(self) -> str:
        return await self._site.wait(self._site.why_unhealthy, self._within_s, self._steady_s, while_resyncing=True)

    async def _await_rollback(self, problem: str) -> None:
        """Wait for the supervisor to leave the failed release. It runs that release too, so it may have hung."""
        site = self._site
        site.say(f"rolling back: {problem}")

        def why_not_left() -> str:
            state = site.state()
            return "" if state and state.release == accepted_release(site.run_dir) else "it has not switched"

        if not await site.wait(why_not_left, _RESTART_S):
            return
        if await asyncio.to_thread(restart_supervisor, site.run_dir):
            site.say("the supervisor did not roll back, and was restarted")

    async def _reject(self, turn: Turn, problem: str, *, is_on_trial: bool = False) -> None:
        note = records.encode(RejectedRelease(machine=self._site.name, problem=problem, is_on_trial=is_on_trial))
        await self._commit(turn, Txn().then(put(self._own_rejection, note)))

    async def _commit(self, turn: Turn, txn: Txn) -> None:
        if not (await _insist(lambda: self._site.client.txn(txn.when(turn.fence)))).succeeded:
            raise Unfinished("the maintenance lock was lost during a store outage", hint="run the command again")

    async def _undrain(self) -> None:
        site = self._site
        host = site.cloud.current().inventory.hosts.get(site.name)
        if host is None or host.drain is None or not host.drain.is_for_upgrade:
            return
        away = await _insist(lambda: read_evacuated_vms(site.client, site.name))
        await _insist(lambda: hosts.undrain(site.client, site.name))
        queue = iter(away)

        async def bring_back() -> None:
            for vm in queue:
                if problem := await self._bring_back(vm):
                    site.say(problem)
                site.say(f"{vm} is back" if vm in site.guests() else f"{vm} stays where it is")

        await asyncio.gather(*(bring_back() for _ in range(MIGRATIONS_PER_HOST)))

    async def _bring_back(self, name: str) -> str:
        """Migrate a VM to this machine, and once more if a lapse of leases may have interfered. Return any error."""
        site, problem = self._site, ""
        for settle_s in (0.0, _SETTLE_S):
            await site.wait(self._why_no_target, LAPSE_S, settle_s)
            if name in site.guests():
                return ""
            try:
                await self._migrate(name)
            except (vm_service.VmError, NotConverging) as error:  # It may have been stopped or deleted meanwhile.
                problem = str(error)
            if name in site.guests():
                return ""
        return problem

    def _why_no_target(self) -> str:
        host = self._site.cloud.current().inventory.hosts.get(self._site.name)
        return "its VM host has no lease" if host is None or host.lease is None else self._site.why_unhealthy()

    async def _migrate(self, name: str) -> None:
        ordered = await _insist(lambda: vm_service.migrate(self._site.client, name, self._site.name))

        def moving() -> str:
            vm = self._site.cloud.current().inventory.vms.get(name)
            return "" if vm is None or has_stayed(vm, ordered) or has_moved(vm, ordered) else "it is migrating"

        await self._site.wait(moving, _STALL_S, while_migrating=True)


async def _insist(request: Callable[[], Awaitable[T]]) -> T:
    """Repeat an idempotent request through a short outage of the store. Raises `ClientError`."""
    async for _ in Polling(LAPSE_S, _RETRY_S):
        with contextlib.suppress(ClientError):
            return await request()
    return await request()
