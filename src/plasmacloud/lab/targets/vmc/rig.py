"""The rig: machines, VMs on them, and eyes on the store's records, on the guests' disks and on every QEMU."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from plasmacloud.client import Client
from plasmacloud.client.errors import ClientError
from plasmacloud.lab.engine.base_rig import ObservedLoad
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import WaitedTooLong
from plasmacloud.lab.sandbox.network.machines import Machines
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.deployment import Hosts
from plasmacloud.lab.targets.vmc.guest_load import GuestLoad
from plasmacloud.lab.targets.vmc.observations import Processes, Situation, VmBefore
from plasmacloud.lab.targets.vmc.store_records import (
    CopiesSeen,
    ExportSeen,
    HostAlive,
    OwnerSeen,
    ServerSeen,
    StoreWatch,
)
from plasmacloud.lab.targets.vmc.ticker_reader import Ticks
from plasmacloud.verify.events import LeaderSeen, NodeStarted, Note, UnexpectedExit
from plasmacloud.verify.files import encode_lines

START_S = 60.0
RUNNING = "running"
_ASK_S = 1.0
_POLL_S = 0.05
_NEAR = 100
"""Entries of the store's log: they are written all the time."""
_CONTROLLER = "vmc-controller"


class VmRig(ObservedLoad):
    """See `Hosts` and `Ticks`. The machines are open; nothing runs on them before `start_all`."""

    image = names.IMAGE
    boot_s = 0.0
    """The longest time that a guest may need until it writes."""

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
        """Something a reader of the evidence should know."""
        self.record(Note, text=text)

    # -- life --------------------------------------------------------------------------------------------------

    async def start_all(self) -> None:
        """All machines and their programs, and the VMs; returns when every guest ticks."""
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
        await self.until(lambda: names.POOL in self.store.names("pools"), what="the pool serves")
        self.doing("launching the VMs")
        for vm in self.vms:
            self.note(await self.plasma("vm", "launch", self.image, vm, "--endpoints", ",".join(self.hosts.endpoints)))
        await self.all_settled()

    async def stop(self) -> None:
        """End observers and machines, whatever state they are in."""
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
        """Programs that have ended although nobody told them to."""
        for name, process in self.hosts.ended():
            if process.pid not in self._told_ended:
                self._told_ended.add(process.pid)
                self.record(UnexpectedExit, node=name, pid=process.pid, status=process.returncode or 0)

    # -- what is where -----------------------------------------------------------------------------------------

    def owner(self, vm: str) -> OwnerSeen | None:
        """Who may run a VM."""
        return self.store.newest("owners", vm, OwnerSeen)

    def host_of(self, vm: str) -> str:
        """The host that has a VM; empty when none has."""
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
        every = (self.store.newest("copies", disk, CopiesSeen) for disk in self.store.names("copies"))
        copies = next((each for each in every if each is not None and each.vm == vm), None)
        if copies is None:
            return []
        in_sync = (copies.server, copies.replica) if copies.in_sync else (copies.server,)
        servers = (self.store.newest("servers", f"{names.POOL}/{name}", ServerSeen) for name in in_sync)
        return [server.host for server in servers if server is not None and server.host]

    async def store_leader(self, *, timeout: float = START_S) -> str:
        """The host whose member leads the store. Raises `WaitedTooLong` when none does."""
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

        await self.poll(led, timeout=timeout, what="one member leads the store")
        return found

    async def all_members(self, *, timeout: float = START_S) -> None:
        """Wait until every member of the store follows the same leader, and has applied what the others have."""

        async def agree() -> bool:
            try:
                found = [await member.status(timeout=_ASK_S) for member in self._members.values()]
            except AttemptFailed:
                return False
            applied = [status.raftAppliedIndex for status in found]
            return len({status.leader for status in found}) == 1 and max(applied) - min(applied) < _NEAR

        await self.poll(agree, timeout=timeout, what="all members of the store follow one leader")

    async def move_store_leader(self, wanted: str) -> str:
        """Have the member on this host lead the store; returns who does in the end."""
        leader = await self.store_leader()
        if leader != wanted:
            with contextlib.suppress(AttemptFailed):
                status = await self._members[wanted].status(timeout=_ASK_S)
                await self._members[leader].move_leader(status.header.member_id, timeout=_ASK_S)
            leader = await self.store_leader()
        return leader

    async def controller(self) -> str:
        """The host of the controller that leads; empty when none does."""
        try:
            leader = await self.client.election(_CONTROLLER).leader()
        except ClientError:
            return ""
        text = leader.value.decode(errors="replace") if leader is not None else ""
        return next((host for host in names.HOSTS if host in text), text)

    async def situation(self, host: str) -> Situation:
        """What is where, for the record; returned as recorded."""
        store_leader, controller = await self.store_leader(), await self.controller()
        vms = {}
        for vm in self.vms:
            owner, tick = self.owner(vm), self.workload.newest[vm]
            if owner is not None:
                primary = next(iter(self.replicas(vm)), "")
                vms[vm] = VmBefore(owner.host, owner.generation, tick.boot, tick.counter, primary)
        found = Situation(self.trial, time.monotonic_ns(), time.time_ns(), host, store_leader, controller, vms)
        self.fact(names.SITUATIONS, found)
        return found

    def record_processes(self) -> None:
        """Which QEMUs there are."""
        self.fact(names.PROCESSES, Processes(self.trial, time.monotonic_ns(), self.hosts.guests()))

    def keep_console(self, vm: str, host: str) -> None:
        """What a VM had printed on a host that has lost its power."""
        file = self.directory / names.console_file(self.trial, vm, host)
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(self.hosts.console(host, vm))

    async def inspect_disks(self) -> None:
        """Check the guests' disks after a trial was measured. A ticker's disk is judged from the evidence instead."""

    def fact(self, name: str, fact: object) -> None:
        """Write a fact into a file of its kind."""
        with (self.directory / name).open("ab") as file:
            file.write(encode_lines([fact]))

    # -- waiting -----------------------------------------------------------------------------------------------

    async def ticks(self, count: int, *, timeout: float = 30.0) -> bool:
        """Wait for so many more ticks of every VM; returns whether they came in time."""
        wanted = {vm: seen + count for vm, seen in self.workload.seen.items()}
        return await self.workload.wait(
            lambda: all(self.workload.seen[vm] >= wanted[vm] for vm in self.vms), timeout=timeout
        )

    async def until(self, condition: Callable[[], bool], *, timeout: float = START_S, what: str) -> None:
        """Wait for the store's records. Raises `WaitedTooLong`."""
        if not await self.store.until(condition, timeout=timeout):
            raise WaitedTooLong(f"not within {timeout:g} s: {what}", hint=self._programs())

    async def poll(self, condition: Callable[[], Awaitable[bool]], *, timeout: float, what: str) -> None:
        """Wait for something that has to be asked for. Raises `WaitedTooLong`."""
        if not await self.happens(condition, timeout=timeout):
            raise WaitedTooLong(f"not within {timeout:g} s: {what}", hint=self._programs())

    async def happens(self, condition: Callable[[], Awaitable[bool]], *, timeout: float) -> bool:
        """The same, but returns whether it did."""
        deadline = time.monotonic() + timeout
        while not await condition():
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return True

    def _programs(self) -> str:
        ended = [f"{name} ended with status {process.returncode}" for name, process in self.hosts.ended()]
        return "; ".join(ended) or f"see {self.directory}/logs"

    async def all_alive(self, *, timeout: float = START_S) -> None:
        """Wait until every host holds its lease."""

        def alive() -> bool:
            return all(self.store.newest("alive", host, HostAlive) for host in names.HOSTS)

        await self.until(alive, timeout=timeout, what="every host holds its lease")

    async def all_settled(self, *, timeout: float = START_S) -> None:
        """Wait until every VM is known to run, and ticks."""

        def settled() -> bool:
            return all((owner := self.owner(vm)) is not None and owner.phase == RUNNING for vm in self.vms)

        await self.until(settled, timeout=timeout, what="every VM runs")
        timeout += self.boot_s
        if not await self.ticks(2, timeout=timeout):
            raise WaitedTooLong(f"not within {timeout:g} s: every guest writes", hint=self._programs())

    async def plasma(self, *arguments: str) -> str:
        """See `Hosts.plasma`."""
        return await self.hosts.plasma(*arguments)
