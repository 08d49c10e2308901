"""The rig of an acceptance test: its connections to an installed cluster, its guest, its waits and its cleanup."""

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from websockets.exceptions import WebSocketException

from plasmacloud.acceptance.consoles import RemoteCommits
from plasmacloud.acceptance.inspection import inspect_replicas
from plasmacloud.acceptance.members import Members
from plasmacloud.acceptance.plan import Plan, check_still_agreed
from plasmacloud.acceptance.project import Project, ProjectManager
from plasmacloud.base.errors import PlasmaError, StorageError, reported_as
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError, Turn
from plasmacloud.cluster.acceptance.audit import audit
from plasmacloud.cluster.acceptance.messages import LOCK_PURPOSE
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.guests.linux import ensure_image
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.targets.cluster.acceptance.observations import CLEANUP
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.linux.observations import INSPECTIONS, Inspection
from plasmacloud.lab.targets.vmc.store_records import OwnerSeen, StoreWatch
from plasmacloud.operations.health.maintenance_gate import why_not_now
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import Note, Observed
from plasmacloud.vmc.model.host_health import HISTORIES
from plasmacloud.vmc.model.records import Phase
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation, locate_vm
from plasmacloud.vmc.service.convergence import NotConverging, has_moved
from plasmacloud.vmc.service.host_connection import connect_to_host

_STORE_S: Final = 60.0
_POLL_S: Final = 0.5
_RETURN_S: Final = 60.0


class AcceptanceRig(BaseRig):
    """Runs on the member ``machine``, whose configuration file is ``config``. Methods raise `PlasmaError`."""

    workload: RemoteCommits
    site: Site
    _turn: Turn

    def __init__(
        self,
        agreed: Plan,
        machine: MachineConfig,
        config: Path,
        client: Client,
        recorder: Recorder,
        scratch: Path,
        show: Callable[[str], None],
    ) -> None:
        super().__init__(agreed.for_lab(), recorder)
        self.agreed, self.options, self.machine, self.client = agreed, agreed.options, machine, client
        self.scratch = scratch
        self.project = Project.new(agreed.options.pool)
        self.members = Members(agreed.members, machine.tls)
        self.workload = RemoteCommits(self.project.guest, recorder, machine.tls, self._guest_hosts)
        self.faulted = ""
        """The machine that has not yet recovered from a fault."""
        self.is_cut_off = False
        """Whether this machine is partitioned, so that the store cannot tell where the guest runs."""
        self.is_interrupted = False
        self.show = show
        self._projects = ProjectManager(client, config, machine.tls)
        self._records = StoreWatch(client, recorder.directory / names.RECORDS, only=self.project.name)
        self._had_failed = False
        self._task: TaskRecorder | None = None
        self._stack = contextlib.AsyncExitStack()
        self._stack.push_async_callback(self.members.aclose)

    async def start(self) -> None:
        """Take the maintenance lock, and wait until a new guest commits on a healthy cluster."""
        enter, client = self._stack.enter_async_context, self.client
        await enter(client)
        self.site = Site(self.machine, client, await enter(follow(client)), self.say)
        # The lock outlasts a partition of this machine, and also the last fault of a command that has died.
        self._turn = await enter(self.site.turn(LOCK_PURPOSE, 0, ttl_s=round(self.options.hold_s * 1.5) + 45))
        await audit(client, self.machine.name, "begin", f"{self.project.name} on {', '.join(self.agreed.steps)}")
        self._task = await enter(recording(client, "acceptance", self.project.name, "cluster"))
        if earlier := await self._projects.remove():
            self.say(f"removed the project {earlier.name} of an earlier test")
        await self._records.start(timeout=_STORE_S)
        self._stack.push_async_callback(self._records.stop)
        self.say(f"launching {self.project.guest}")
        await self._projects.create(self.project, ensure_image())
        self.workload.start()
        await self.settle()

    async def stop(self) -> None:
        """Clean up, even if the evidence cannot be written. Record the result in the task history and the audit log."""
        async with self._stack:
            await self.workload.stop()
            if self._task is None:
                with contextlib.suppress(OSError):  # The test has not begun, so there are no commits to lose.
                    self.save_commits()
                return
            outcome = "no verdict"
            try:
                try:
                    self.save_commits()
                finally:
                    await self._clean_up_and_record()
                outcome = (await self._judge(self._task)).value
            except OSError as error:
                raise StorageError(f"the test has no verdict, because it cannot write its evidence: {error}") from error
            finally:
                with contextlib.suppress(ClientError):
                    await audit(self.client, self.machine.name, "end", f"{self.project.name}: {outcome}")

    async def _judge(self, task: TaskRecorder) -> Verdict:
        verdict = (await asyncio.to_thread(judge_directory, self.recorder.directory)).verdict
        task.result = f"{verdict.value}; the evidence is in {self.recorder.directory.absolute().parent}"
        if verdict is Verdict.FAIL:  # An interruption does not hide a failure that was found before it.
            task.fail(task.result)
        elif self.is_interrupted:
            task.cancel(task.result)
        elif verdict is not Verdict.PASS:
            task.warn(task.result)
        return verdict

    async def _clean_up_and_record(self) -> None:
        try:
            await self._clean_up()
            self.record(Observed, what=CLEANUP, ok=True, text="the test's project was removed")
        except PlasmaError as error:
            self.say(text := f"the cleanup is incomplete: {error}; finish it with `plasma lab accept --clean-up`")
            self.record(Observed, what=CLEANUP, ok=False, text=text)

    async def _clean_up(self) -> None:
        if self.faulted:
            self.say(f"waiting for {self.faulted} to return")
            await self.members.wait_until_back(self.faulted, self.options.hold_s + _RETURN_S, ready=True)
            await self.members.remove_flush_probe(self.faulted)
            await self._catch_up()
            await self._forget_fault()
        self._check_lock()  # Without the lock, the recorded project could be that of another test.
        self.say(f"removing the project {self.project.name}")
        await self._projects.remove()

    def say(self, text: str) -> None:
        """Report progress to the operator, the evidence and the task history."""
        self.show(text)
        with contextlib.suppress(OSError):  # No check reads notes, and the cleanup must work on a full file system.
            self.record(Note, text=text)
        if self._task is not None:
            self._task.log(text)

    def save_commits(self) -> None:
        self.workload.file_ticks([self.project.guest])
        self.recorder.flush()

    @property
    def owner(self) -> OwnerSeen:
        """The guest's owner record, which has no host before the guest is placed."""
        return self._records.newest("owners", self.project.guest, OwnerSeen) or OwnerSeen("", 0, Phase.WAITING.value)

    def _guest_hosts(self) -> Collection[str]:
        return self.workload.places if self.is_cut_off else (self.owner.host, self.owner.next_host)

    async def wait_until_safe(self, machine: str) -> None:
        """Wait until the cluster can lose a machine. Raises `NotNow` if the operator has not agreed to the effects."""
        await self._catch_up()
        await self.until(f"the cluster can lose {machine}", lambda: self._why_fragile(machine))
        self._check_lock()
        check_still_agreed(self.agreed, machine, self.site.cloud.current(), self.project.name)
        self._had_failed = HISTORIES + machine in self.site.cloud.view

    async def _forget_fault(self) -> None:
        """Forget the deliberate fault, which is no reason for probation. A host with earlier failures keeps all."""
        if not self._had_failed:
            await self.client.delete(HISTORIES + self.faulted)

    def _why_fragile(self, machine: str) -> str:
        risk = why_not_now(self.site.cloud.current(), machine)
        return self.why_unsettled(self.project.guest) or self.site.why_unhealthy() or risk

    def _check_lock(self) -> None:
        if self._turn.lost.is_set():
            raise NotNow("the test has lost the cluster's maintenance lock")

    async def until(self, what: str, why_not: Callable[[], str]) -> None:
        """Wait until ``why_not`` reports no problem. A resync that advances extends the deadline."""

        def problem() -> str:
            reason = why_not()
            self.doing(f"waiting until {what}: {reason}" if reason else "")
            return reason

        if reason := await self.site.wait(problem, self.options.rejoin_s, while_resyncing=True, every_s=_POLL_S):
            raise WaitTimeout(f"timed out waiting until {what}: {reason}")

    async def _catch_up(self) -> None:
        async for _ in Polling(_STORE_S, _POLL_S):
            with contextlib.suppress(ClientError):
                await self.site.cloud.catch_up(_STORE_S / 6)
                return
        raise WaitTimeout("the store does not answer")

    async def settle(self) -> None:
        """Wait until the cluster can lose any machine, and the guest commits."""
        if self.faulted:
            await self.members.wait_until_back(self.faulted, self.options.rejoin_s, ready=True)
            await self.workload.reread(self.faulted)
        await self._catch_up()
        self.is_cut_off = False
        hosts = (host.record for host in self.site.cloud.current().inventory.hosts.values() if host.record)
        self.workload.places = {host.name: VmLocation(host.name, host.console, tls=host.tls) for host in hosts}
        await self.until("the guest runs", lambda: self.why_unsettled(self.project.guest))
        await self.commits()
        await self.until("the cluster is healthy", lambda: self._why_fragile(""))
        if self.faulted:
            await self._forget_fault()
        self.faulted = ""

    def why_unsettled(self, name: str) -> str:
        """Return why a VM does not run with all its replicas in their places, or an empty string."""
        now = self.site.cloud.current()
        vm = now.inventory.vms.get(name)
        if vm is None or vm.spec is None or vm.owner is None:
            return f"{name} has no host"
        if vm.owner.phase is not Phase.RUNNING:
            return f"{name} is {vm.owner.phase.value}" + (f" ({vm.owner.reason})" if vm.owner.reason else "")
        if (copies := now.disks.copies.get(vm.spec.disk)) is None:
            return ""
        local = [it.name for it in now.disks.active(copies.pool).values() if it.host == vm.owner.host]
        if copies.joining or not now.disks.is_safe(copies):
            return f"the disk of {name} is not protected ({now.disks.say(copies)})"
        is_moving = vm.spec.local_disk and copies.synced and local and copies.server not in local
        return f"the primary replica has not moved to {vm.owner.host}" if is_moving else ""

    async def commits(self) -> None:
        """Wait for enough new commits to include blocks of every size."""
        self.doing("waiting for the guest to commit")
        target = self.workload.acknowledged + self.plan.min_traffic + 1
        if not await self.workload.wait(lambda: self.workload.acknowledged >= target, timeout=self.options.rejoin_s):
            raise WaitTimeout(f"the guest on {self.owner.host} does not commit", hint="see its console in logs/")

    async def move_guest(self, host: str, *, with_disk: bool = False) -> None:
        """Live-migrate the guest to a host, or to any other host if that is empty."""
        guest = self.project.guest
        spec = await vms.migrate(self.client, guest, host, with_disk=with_disk)

        def problem() -> str:
            vm = self.site.cloud.current().inventory.vms.get(guest)
            is_there = vm and vm.owner and vm.owner.host == host and vm.owner.migrations >= spec.migrations
            return "" if is_there or has_moved(vm, spec) else "it is migrating"

        with reported_as(WaitTimeout, f"the migration to {host or 'another host'} failed", NotConverging):
            await self.until("the guest has moved", problem)

    async def ask_guest(
        self, vm: str, path: str, request: bytes, reply: bytes, within_s: float
    ) -> re.Match[bytes] | None:
        """Send a request to a VM's console or port, and return the match of the pattern ``reply``, or None."""
        problem = "the connection is open, but silent"
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while True:
                    try:
                        place, received = await locate_vm(self.client, vm), b""
                        async with await connect_to_host(place, f"/v1/vms/{vm}/{path}", self.machine.tls) as socket:
                            await socket.send(request)
                            while not (match := re.search(reply, received)):
                                received += await socket.recv(decode=False)
                            return match
                    except (NoConsole, WebSocketException) as error:
                        problem = f"the last attempt ended with: {error}"
                    await asyncio.sleep(_POLL_S)
        self.say(f"{vm} has not answered within {within_s:.0f} s; {problem}")
        return None

    async def inspect(self, copy: str = "", as_of_ns: int = 0) -> None:
        """Record the contents of the guest's replicas, or of a ``copy`` that was made after ``as_of_ns``."""
        self.doing("checking the replicas")
        guest, at_ns = self.project.guest, as_of_ns or time.monotonic_ns()
        replicas = await inspect_replicas(self.client, self.machine.tls, copy or guest, self.scratch)
        for machine, contents in replicas.items():
            place = f"{machine} (restored from the backup)" if copy else machine
            self.recorder.append(INSPECTIONS, Inspection(self.trial, guest, place, at_ns, *contents))
