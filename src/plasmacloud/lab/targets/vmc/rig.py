"""The VM rig: machines, their VMs, and observers of the store's records, the guests' disks and the QEMU processes."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path

from plasmacloud.base.tls import ClientTls
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client
from plasmacloud.client.errors import ClientError
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.guest_load import GuestLoad
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.observations import ClusterState, Processes, VmBefore
from plasmacloud.lab.targets.vmc.store_records import (
    CopiesSeen,
    ExportSeen,
    HostAlive,
    OwnerSeen,
    ServerSeen,
    StoreWatch,
)
from plasmacloud.lab.targets.vmc.ticker_reader import Ticks
from plasmacloud.sandbox.network.machines import Machines
from plasmacloud.verify.events import LeaderSeen, NodeStarted, UnexpectedExit

START_S = 60.0
RUNNING = "running"
_ASK_S = 1.0
_POLL_S = 0.05
_UNTIMED_POLL_S = 0.2
_NEAR = 100
"""How many log entries a caught-up store member may lag. The store is written continuously."""
_CONTROLLER = "vmc-controller"


class VmRig(BaseRig):
    """Runs `Hosts` with guests observed by `Ticks`. Nothing is started until `start_all`."""

    image = names.IMAGE
    boot_s = 0.0
    """The extra time that a guest may need to boot before its first write."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, machines: Machines, hosts: Hosts) -> None:
        super().__init__(plan, recorder)
        self.directory = recorder.directory
        self.machines = machines
        self.hosts = hosts
        self.vms = self.vm_names(plan)
        self.victim = ""
        """The host that the current trial's fault strikes."""
        self.victim_vms: list[str] = []
        """The VMs that ran on the struck hosts before the fault."""
        self.owns_hosts = True
        """Whether `stop` stops the machines. Otherwise they are left to the next scenario."""
        (self.directory / LOGS).mkdir(exist_ok=True)
        tls = ClientTls(hosts.tls)
        self.client = Client(hosts.endpoints, tls=tls)
        self.store = StoreWatch(self.client, self.directory / names.RECORDS)
        self.workload: GuestLoad = Ticks(self.vms, hosts.disks, self.host_of, self._served_from, recorder)
        self._members = {host: NodeApi("127.0.0.1", port, tls) for host, port in hosts.ports.items()}

    def vm_names(self, plan: ScenarioPlan) -> tuple[str, ...]:
        """Return the names of the VMs, which differ from those of earlier scenarios on the same cluster."""
        count = int(plan.options["vms"])
        return names.vm_names(count, first=1 + count * len(self.hosts.scenarios))

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """Form the cluster unless it runs already, launch the VMs, and wait until every guest writes."""
        if not self.plan.untimed:
            self._tasks.append(asyncio.create_task(self.watch_stalls()))
        if self.hosts.scenarios:
            self.note(f"this cluster has already passed {', '.join(self.hosts.scenarios)}")
        else:
            self.doing("forming the cluster")
            await self.hosts.start()
        self.hosts.scenarios.append(self.plan.scenario)
        for host, server in self.hosts.cloud.servers.items():
            self.record(NodeStarted, node=host, pid=self.machines.pid(host), incarnation=1)
            self.note(f"{host} runs `plasma server` with this configuration:\n{server.plan.config.read_text()}")
        await self.store_leader()
        await self.store.start(timeout=self.deadline_s(START_S))
        self.workload.start()
        await self.all_alive()
        await self.until(lambda: names.POOL in self.store.names("pools"), what="the pool is registered")
        await self._delete_earlier_vms()
        self.doing("launching the VMs")
        await self.launch_vms()
        await self.all_settled()

    async def launch_vms(self) -> None:
        await self._run_together(("vm", "create", self.image, vm) for vm in self.vms)

    async def _run_together(self, commands: Iterable[Sequence[str]]) -> None:
        for transcript in await asyncio.gather(*(self.plasma(*words) for words in commands)):
            self.note(transcript)

    async def _delete_earlier_vms(self) -> None:
        await self._run_together(("vm", "delete", vm, "--force", "--purge") for vm in self.store.names("vms"))
        await self.until(
            lambda: not self.store.names("owners") and not self.store.names("copies"),
            what="the VMs of the previous scenario and their disks are deleted",
        )

    async def stop(self) -> None:
        """Stop observers and machines, whatever state they are in."""
        self.cancel_tasks()
        try:
            self.record_ends()
            await self.workload.stop()
            await self.store.stop()
            for member in self._members.values():
                await member.close()
            await self.client.close()
        finally:
            if self.owns_hosts:
                self.hosts.close()
            self.hosts.save_logs(self.directory / LOGS)
            self.workload.file_ticks(self.vms)
            self.recorder.flush()

    def record_ends(self) -> None:
        """Record the roles and supervisors that exited unexpectedly."""
        for each in self.hosts.exits.unexpected():
            self.record(UnexpectedExit, **each._asdict())

    # -- cluster state -----------------------------------------------------------------------------------------

    def owner(self, vm: str) -> OwnerSeen | None:
        return self.store.newest("owners", vm, OwnerSeen)

    def host_of(self, vm: str) -> str:
        """Return the host that owns a VM, or "" if none does."""
        owner = self.owner(vm)
        return owner.host if owner is not None else ""

    def serving(self, vm: str) -> str | None:
        """Return the machine that serves the disk of a VM, or None if the store names none."""
        export = self.store.newest("exports", vm, ExportSeen)
        address = export.address.rpartition(":")[0] if export is not None else ""
        return next((each for each in self.hosts.storages if self.machines.address(each) == address), None)

    def _served_from(self, vm: str) -> Path | None:
        host = self.serving(vm)
        return None if host is None else self.hosts.disks[self.hosts.storages.index(host)]

    def replicas(self, vm: str) -> list[str]:
        """Return the hosts whose storage servers are up and have an in-sync replica of a VM's disk, primary first."""
        copies = self._copies(vm)
        if copies is None:
            return []
        return self._hosts_of(copies.server, *((copies.replica, *copies.others) if copies.in_sync else ()))

    def joining(self, vm: str) -> str:
        """Return the host to which a VM's disk is being resynced, or an empty string."""
        copies = self._copies(vm)
        return "".join(self._hosts_of(copies.newcomer if copies.in_sync else copies.replica)) if copies else ""

    def is_restoring(self, vm: str) -> bool:
        """Return whether a VM's disk still has the hidden volume of a live restore."""
        return (copies := self._copies(vm)) is not None and "0-arrivals" in copies.volumes

    def _copies(self, vm: str) -> CopiesSeen | None:
        every = (self.store.newest("copies", disk, CopiesSeen) for disk in self.store.names("copies"))
        return next((each for each in every if each is not None and each.vm == vm), None)

    def _hosts_of(self, *servers: str) -> list[str]:
        found = (self.store.newest("servers", f"{names.POOL}/{name}", ServerSeen) for name in servers)
        return [server.host for server in found if server is not None and server.host]

    async def store_leader(self, *, timeout: float = START_S) -> str:
        """Wait for the store to have a leader and return its host. Raises `WaitTimeout`."""
        found = ""

        async def led() -> bool:
            nonlocal found
            for host, member in self._members.items():
                with contextlib.suppress(AttemptFailed):
                    status = await member.status(timeout=_ASK_S)
                    if status.leader and status.leader == status.header.member_id:
                        found = host
                        self.record(LeaderSeen, node=host, member=status.leader, term=status.raftTerm)
                        return True
            return False

        await self.poll(led, timeout=timeout, what="the store has a leader")
        return found

    async def all_members(self, *, timeout: float = START_S) -> None:
        """Wait until all store members follow the same leader and have caught up."""

        async def agree() -> bool:
            try:
                found = [await member.status(timeout=_ASK_S) for member in self._members.values()]
            except AttemptFailed:
                return False
            applied = [status.raftAppliedIndex for status in found]
            return len({status.leader for status in found}) == 1 and max(applied) - min(applied) < _NEAR

        await self.poll(agree, timeout=timeout, what="all store members follow one leader")

    async def move_store_leader(self, wanted: str) -> str:
        """Try to transfer the store's leadership to host ``wanted``, and return the resulting leader."""
        leader = await self.store_leader()
        if leader != wanted:
            with contextlib.suppress(AttemptFailed):
                status = await self._members[wanted].status(timeout=_ASK_S)
                await self._members[leader].move_leader(status.header.member_id, timeout=_ASK_S)
            leader = await self.store_leader()
        return leader

    async def controller(self) -> str:
        """Return the host of the active controller, or "" if there is none."""
        try:
            leader = await self.client.election(_CONTROLLER).leader()
        except ClientError:
            return ""
        text = leader.value.decode(errors="replace") if leader is not None else ""
        return next((host for host in names.HOSTS if host in text), text)

    async def situation(self, host: str, *also_hit: str) -> ClusterState:
        """Make ``host`` the `victim`, and record and return the cluster's state before the fault."""
        store_leader, controller = await self.store_leader(), await self.controller()
        vms = {}
        for vm in self.vms:
            owner, tick = self.owner(vm), self.workload.newest[vm]
            if owner is not None:
                primary = next(iter(self.replicas(vm)), "")
                vms[vm] = VmBefore(owner.host, owner.generation, tick.boot, tick.counter, primary)
        found = ClusterState(
            self.trial, time.monotonic_ns(), time.time_ns(), host, store_leader, controller, vms, also_hit
        )
        self.recorder.append(names.SITUATIONS, found)
        self.victim, self.victim_vms = host, [vm for vm, was in vms.items() if found.hits(was.host)]
        return found

    def record_processes(self) -> None:
        self.recorder.append(names.PROCESSES, Processes(self.trial, time.monotonic_ns(), self.hosts.guests()))

    def keep_console(self, vm: str, host: str) -> None:
        """Save a VM's console log on a host as evidence."""
        file = self.directory / names.console_file(self.trial, vm, host)
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(self.hosts.console(host, vm))

    def keep_victim_consoles(self) -> None:
        for vm in self.victim_vms:
            self.keep_console(vm, self.victim)

    async def inspect_disks(self) -> None:
        """Inspect the guests' disks after a trial. Does nothing here, because a ticker's disk is saved as evidence."""

    async def finish_trial(self) -> None:
        """Make the last observations of a trial, once the cluster is whole again. A ticker needs none."""

    # -- waiting -----------------------------------------------------------------------------------------------

    def deadline_s(self, timeout: float) -> float:
        """Return how long to wait for something that must happen: ``timeout``, or longer if speed is not judged."""
        return max(timeout, self.plan.recovery_deadline_s) if self.plan.untimed else timeout

    async def ticks(self, count: int, *, timeout: float = 30.0) -> bool:
        """Wait for ``count`` more ticks from every VM. Returns False on timeout."""
        wanted = {vm: seen + count for vm, seen in self.workload.seen.items()}
        return await self.workload.wait(
            lambda: all(self.workload.seen[vm] >= wanted[vm] for vm in self.vms), timeout=self.deadline_s(timeout)
        )

    async def until(self, condition: Callable[[], bool], *, timeout: float = START_S, what: str) -> None:
        """Wait until a condition on the store's records holds. Raises `WaitTimeout`."""
        timeout = self.deadline_s(timeout)
        if not await self.store.until(condition, timeout=timeout):
            raise WaitTimeout(f"timed out after {timeout:g} s waiting for: {what}", hint=self._programs())

    async def poll(self, condition: Callable[[], Awaitable[bool]], *, timeout: float, what: str) -> None:
        """Poll until ``condition`` holds. Raises `WaitTimeout`."""
        timeout = self.deadline_s(timeout)
        if not await self.happens(condition, timeout=timeout):
            raise WaitTimeout(f"timed out after {timeout:g} s waiting for: {what}", hint=self._programs())

    async def happens(self, condition: Callable[[], Awaitable[bool]], *, timeout: float) -> bool:
        """Poll until ``condition`` holds. Returns False on timeout."""
        return await wait_until(condition, self.deadline_s(timeout), _UNTIMED_POLL_S if self.plan.untimed else _POLL_S)

    def _role_problems(self) -> list[str]:
        servers = (server for name, server in self.hosts.cloud.servers.items() if self.machines.running(name))
        return [problem for server in servers for problem in server.problems()]

    def _programs(self) -> str:
        return "; ".join(self._role_problems()) or f"see {self.directory}/logs"

    async def all_roles_ready(self) -> None:
        """Wait until the supervisor of every machine that has power reports all its roles as ready."""

        async def ready() -> bool:
            return not self._role_problems()

        await self.poll(ready, timeout=START_S, what="every role is ready")

    async def all_alive(self, *, timeout: float = START_S) -> None:
        """Wait until every host holds its lease."""

        def alive() -> bool:
            return all(self.store.newest("alive", host, HostAlive) for host in names.HOSTS)

        await self.until(alive, timeout=timeout, what="every host holds its lease")

    async def all_settled(self, *, timeout: float = START_S) -> None:
        """Wait until every VM is recorded as running and writes ticks."""

        def settled() -> bool:
            return all((owner := self.owner(vm)) is not None and owner.phase == RUNNING for vm in self.vms)

        await self.until(settled, timeout=timeout, what="every VM runs")
        timeout += self.boot_s
        if not await self.ticks(2, timeout=timeout):
            raise WaitTimeout(f"not every guest was writing within {timeout:g} s", hint=self._programs())

    async def plasma(self, *arguments: str) -> str:
        """Run `plasma` and return its transcript."""
        return await self.hosts.plasma(*arguments)
