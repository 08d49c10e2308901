"""The VM rig: machines, their VMs, and observers of the store's records, the guests' disks and the QEMU processes."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from plasmacloud.client import Client
from plasmacloud.client.errors import ClientError
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.deployment import Hosts
from plasmacloud.lab.targets.vmc.guest_load import GuestLoad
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
from plasmacloud.verify.events import LeaderSeen, NodeStarted, Note, UnexpectedExit
from plasmacloud.verify.files import encode_lines

START_S = 60.0
RUNNING = "running"
_ASK_S = 1.0
_POLL_S = 0.05
_NEAR = 100
"""How many log entries a caught-up store member may lag. The store is written continuously."""
_CONTROLLER = "vmc-controller"


class VmRig(BaseRig):
    """Runs `Hosts` with guests observed by `Ticks`. The machines exist, but nothing runs until `start_all`."""

    image = names.IMAGE
    boot_s = 0.0
    """The extra time that a guest may need to boot before its first write."""

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, machines: Machines, hosts: Hosts) -> None:
        super().__init__(plan, recorder)
        self.directory = recorder.directory
        self.machines = machines
        self.hosts = hosts
        self.vms = names.vm_names(int(plan.options["vms"]))
        self.client = Client(hosts.endpoints)
        self.store = StoreWatch(self.client, self.directory / names.RECORDS)
        self.workload: GuestLoad = Ticks(self.vms, hosts.disks, self.host_of, self._served_from, recorder)
        self._members = {host: NodeApi("127.0.0.1", port) for host, port in hosts.ports.items()}
        self._tasks: list[asyncio.Task[None]] = []
        self._told_ended: set[int] = set()

    def note(self, text: str) -> None:
        """Add a note for readers of the evidence."""
        self.record(Note, text=text)

    # -- start and stop ----------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """Start all machines, programs and VMs, and wait until every guest writes."""
        self._tasks.append(asyncio.create_task(self.watch_stalls()))
        self.doing("starting the store")
        for host in self.machines.hosts:
            self.hosts.start(host)
            self.record(NodeStarted, node=host, pid=self.machines.pid(host), incarnation=1)
        await self.store_leader()
        self.store.start()
        self.workload.start()
        self.doing("starting the hosts")
        await self.all_alive()
        await self.until(lambda: names.POOL in self.store.names("pools"), what="the pool is registered")
        self.doing("launching the VMs")
        for vm in self.vms:
            self.note(await self.plasma("vm", "launch", self.image, vm, "--endpoints", ",".join(self.hosts.endpoints)))
        await self.all_settled()

    async def stop(self) -> None:
        """Stop observers and machines, whatever state they are in."""
        for task in self._tasks:
            task.cancel()
        try:
            self.record_ends()
            await self.workload.stop()
            await self.store.stop()
            for member in self._members.values():
                await member.close()
            await self.client.close()
        finally:
            self.hosts.close()
            self.workload.file_ticks(self.vms)
            self.recorder.flush()

    def record_ends(self) -> None:
        """Record programs that exited unexpectedly."""
        for name, process in self.hosts.ended():
            if process.pid not in self._told_ended:
                self._told_ended.add(process.pid)
                self.record(UnexpectedExit, node=name, pid=process.pid, status=process.returncode or 0)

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

    async def situation(self, host: str) -> ClusterState:
        """Record and return the cluster's state before a fault on ``host``."""
        store_leader, controller = await self.store_leader(), await self.controller()
        vms = {}
        for vm in self.vms:
            owner, tick = self.owner(vm), self.workload.newest[vm]
            if owner is not None:
                primary = next(iter(self.replicas(vm)), "")
                vms[vm] = VmBefore(owner.host, owner.generation, tick.boot, tick.counter, primary)
        found = ClusterState(self.trial, time.monotonic_ns(), time.time_ns(), host, store_leader, controller, vms)
        self.observe(names.SITUATIONS, found)
        return found

    def record_processes(self) -> None:
        self.observe(names.PROCESSES, Processes(self.trial, time.monotonic_ns(), self.hosts.guests()))

    def keep_console(self, vm: str, host: str) -> None:
        """Save a VM's console log on a host as evidence."""
        file = self.directory / names.console_file(self.trial, vm, host)
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(self.hosts.console(host, vm))

    async def inspect_disks(self) -> None:
        """Inspect the guests' disks after a trial. Does nothing here, because a ticker's disk is saved as evidence."""

    def observe(self, name: str, fact: object) -> None:
        """Append an observation to the evidence file ``name``."""
        with (self.directory / name).open("ab") as file:
            file.write(encode_lines([fact]))

    # -- waiting -----------------------------------------------------------------------------------------------

    async def ticks(self, count: int, *, timeout: float = 30.0) -> bool:
        """Wait for ``count`` more ticks from every VM. Returns False on timeout."""
        wanted = {vm: seen + count for vm, seen in self.workload.seen.items()}
        return await self.workload.wait(
            lambda: all(self.workload.seen[vm] >= wanted[vm] for vm in self.vms), timeout=timeout
        )

    async def until(self, condition: Callable[[], bool], *, timeout: float = START_S, what: str) -> None:
        """Wait until a condition on the store's records holds. Raises `WaitTimeout`."""
        if not await self.store.until(condition, timeout=timeout):
            raise WaitTimeout(f"timed out after {timeout:g} s waiting for: {what}", hint=self._programs())

    async def poll(self, condition: Callable[[], Awaitable[bool]], *, timeout: float, what: str) -> None:
        """Poll until ``condition`` holds. Raises `WaitTimeout`."""
        if not await self.happens(condition, timeout=timeout):
            raise WaitTimeout(f"timed out after {timeout:g} s waiting for: {what}", hint=self._programs())

    async def happens(self, condition: Callable[[], Awaitable[bool]], *, timeout: float) -> bool:
        """Poll until ``condition`` holds. Returns False on timeout."""
        deadline = time.monotonic() + timeout
        while not await condition():
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _programs(self) -> str:
        ended = [f"{name} exited with status {process.returncode}" for name, process in self.hosts.ended()]
        return "; ".join(ended) or f"see {self.directory}/logs"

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
