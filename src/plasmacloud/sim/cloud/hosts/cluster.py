"""The profile ``hosts``: a whole cluster, in which each machine runs a storage server, a keeper and an agent."""

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import Facts
from plasmacloud.base.waiting import Polling, wait_for_event
from plasmacloud.client import Client, put
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.hosts import link_faults, operators, room
from plasmacloud.sim.cloud.hosts.absence_meter import AbsenceMeter
from plasmacloud.sim.cloud.hosts.guests import Guests
from plasmacloud.sim.cloud.hosts.host import Host, install
from plasmacloud.sim.cloud.server_cloud import OUTAGES, ServerCloud
from plasmacloud.sim.cloud.storage import IMAGE_NAME
from plasmacloud.sim.cloud.storage_steps import duration_s
from plasmacloud.sim.cloud.store import Backup
from plasmacloud.sim.kernel import Kernel, Process
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import RESTART_DELAY_KEY, RestartDelay
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.what_if import simulate_host_loss

_COMMAND_S = 10.0
_DETECTION_S = 20.0
"""The time after which the cluster must know of a fault, so that its verdict has to account for it."""
_FAILOVER_S = 90.0
_SWITCHOVER_FAULTS = (
    *("power-cut-host", "isolate-host", "partition", "kill-process", "freeze-process", "freeze-machine"),
    *("kill-server", "stop-store", "cancel-migration"),
)
_LOGGED_STATES = {
    "the store is unavailable; guests keep running on grants": "guests-run-on-grants",
    "guests that did not pause in time were frozen": "guest-frozen",
    "the keeper is not responding; pausing its guests": "agent-pauses-guests",
    "killing a guest that must not run on this host": "stale-guest-killed",
    "killing a QEMU that has stopped responding": "hung-qemu-killed",
    "reconnecting guest to its disk": "guest-follows-disk",
    "guest was not drained in time; shutting it down": "drain-times-out",
}


class HostCloud(ServerCloud):
    """Three or four machines with one or two VMs. ``hosts`` and ``servers`` are in the same order."""

    def __init__(self, kernel: Kernel, prefix: str = "", qemus: Guests | None = None) -> None:
        super().__init__(kernel, prefix)
        self.hosts: list[Host] = []
        self.qemus = qemus or Guests(self.note)
        self._backups: list[Backup] = []
        self._frozen: list[Process] = []
        self._is_aimed = False
        # Most faults end within the default delay, and would never race with a restart. A step changes the delay.
        self.store.execute("Put", put(RESTART_DELAY_KEY, RestartDelay(delay_s=0).record).message().SerializeToString())

    async def start(self) -> None:
        rng = self.kernel.rng
        count, self._replicas = rng.choice(((3, 2), (3, 2), (3, 2), (3, 3), (4, 2)))
        self.add_machines(count, guests_per_host=rng.choice((1, 4, 4)))
        install(self.kernel, self.hosts)
        await self.launch(*("db", "web")[: rng.choice((1, 2))])
        self.begin_backups()

    def add_machines(self, count: int, guests_per_host: int) -> None:
        for number in range(1, count + 1):
            machine = self.kernel.add_machine(f"{self.prefix}m{number}")
            self._add_server(machine, machine.name)
            self.hosts.append(Host(machine, self.connect, self.qemus, guests_per_host * operators.MEMORY_MIB))
        self.in_background(self._supervise_hosts())
        self.absences = AbsenceMeter(self.kernel.world, self.store, [host.name for host in self.hosts])

    def _unregistered(self) -> str:
        leases, hosts = self.records(records.ALIVE, records.HostLease), self.records(records.HOSTS, records.HostRecord)
        current = [name for name in leases.keys() & hosts.keys() if leases[name].incarnation == hosts[name].incarnation]
        has_image = any(IMAGE_NAME in pool.images for pool in self.records(records.POOLS, PoolRecord).values())
        return "" if has_image and len(current) == len(self.hosts) else "a host or the pool has not registered"

    async def launch(self, *names: str) -> None:
        def unreported() -> str:
            reports = self.records(records.REPORTS, records.Report)
            running = {name for name, report in reports.items() if report.state is records.RunState.RUNNING}
            return "" if running.issuperset(names) else "a host has not reported that its VM runs"

        await self._expect("vm-runs", self._unregistered)
        for name in names:
            self.oracles[name] = self.qemus.oracle(name, (await operators.launch(self._client, name)).uuid)
        await self._expect("vm-runs", lambda: self.stopped_vm(names) or unreported())
        await self._await_redundancy()

    def guests(self) -> list[Guest]:
        return [qemu.guest for qemu in map(self.qemus.executing, self.oracles) if qemu and qemu.guest]

    def stopped_vm(self, names: Collection[str]) -> str:
        """Describe one of these VMs that does not execute, if there is any."""
        if not (name := next((name for name in names if not self.qemus.executing(name)), "")):
            return ""
        owner = self.records(records.OWNERS, records.Owner).get(name)
        return f"{name} does not run" + (f"; its record says: {owner.phase.value} {owner.reason}" if owner else "")

    def choose_host(self, rng: random.Random) -> Host:
        """Choose a host by its role, so that a step keeps its meaning in a reduced plan."""
        busy = [qemu.process.machine for qemu in self.qemus.processes]
        ordered = sorted(self.hosts, key=lambda host: host.machine not in busy)
        return ordered[int(rng.random() ** 2 * len(ordered))]

    def command(self, request: Callable[[Client], Awaitable[object]]) -> None:
        """Make an operator's request beside the following steps. It may be refused, or be given up."""

        async def run() -> None:
            try:
                async with self.connect_command() as client:
                    await asyncio.wait_for(request(client), _COMMAND_S)
            except (PlasmaError, TimeoutError) as error:
                self.kernel.trace.note("operator", f"the command has failed: {error}")

        self.in_background(run())

    def void_leases(self, for_s: float) -> None:
        """Allow two instances of a VM for a while, because a host cannot notice in time that it has lost its VMs."""
        self.qemus.may_overlap_until_s = max(self.qemus.may_overlap_until_s, self.kernel.world.now_s + for_s)

    async def _supervise_hosts(self) -> None:
        while True:
            for host in self.hosts:
                if not host.is_disabled:
                    host.start()
            await asyncio.sleep(0.7)

    def begin_backups(self) -> None:
        """Back the store up from now on, and forget the earlier backups."""
        if not self._backups:
            self.in_background(self._back_up_store())
        self._backups = [self.store.backup()]

    async def _back_up_store(self) -> None:
        while True:
            await asyncio.sleep(5.0)
            self._backups.append(self.store.backup())

    def _observe(self, process: Process, event: str, facts: Facts) -> None:
        super()._observe(process, event, facts)
        if event in _LOGGED_STATES:
            self.note(_LOGGED_STATES[event])

    # Faults of hosts

    async def _power_cut_host(self, rng: random.Random) -> str:
        await self._aim(rng)
        return self._cut_power_of([self.servers[self.hosts.index(self.choose_host(rng))]], rng)

    async def _isolate_host(self, rng: random.Random) -> str:
        await self._aim(rng)
        machine, peers = self.choose_host(rng).machine, [host.machine for host in self.hosts]
        others = rng.choice(([self.store_machine], peers, *[[self.store_machine, *peers]] * 2))
        lasts_s = duration_s(rng) + 15 * (others is peers)
        for other in others:
            self.kernel.network.cut(machine, other)
            self._loop.call_later(lasts_s, self.kernel.network.heal, machine, other)
        return f"{machine.name} from {', '.join(other.name for other in others)} for {lasts_s} s"

    def _choose_process(self, rng: random.Random) -> Process | None:
        processes = self.choose_host(rng).processes()
        return processes[int(rng.random() * len(processes))] if processes else None

    async def _kill_process(self, rng: random.Random) -> str:
        await self._aim(rng)
        if process := self._choose_process(rng):
            process.error = InterruptedError()
            process.kill()
        return str(process or "none runs")

    async def _freeze_process(self, rng: random.Random) -> str:
        await self._aim(rng)
        if (process := self._choose_process(rng)) is None:
            return "none runs"
        self._freeze([process], lasts_s := 2 * duration_s(rng))
        if process.name == "keeper":
            self.void_leases(lasts_s + _DETECTION_S)
        return f"{process} for {lasts_s} s"

    async def _freeze_machine(self, rng: random.Random) -> str:
        await self._aim(rng)
        machine = self.choose_host(rng).machine
        self._freeze(machine.processes, lasts_s := duration_s(rng))
        return f"{machine.name} for {lasts_s} s"

    def _freeze(self, processes: list[Process], lasts_s: float) -> None:
        """Freezes can overlap, and a process resumes when the last of them ends."""
        held = [process for process in processes if not process.is_paused or process in self._frozen]
        for process in held:
            if not process.is_paused:
                process.pause()
        self._frozen += held
        self._loop.call_later(lasts_s, self._thaw, held)

    def _thaw(self, processes: list[Process]) -> None:
        for process in [each for each in processes if each in self._frozen]:
            self._frozen.remove(process)
            if process not in self._frozen:
                self.void_leases(1.0)  # A guest may wake up before its keeper.
                process.resume()

    async def _reboot(self, rng: random.Random) -> str:
        """Stop a host and then its storage server, as the supervisor does, and cut the power."""
        host = self.choose_host(rng)
        server = self.servers[self.hosts.index(host)]

        async def reboot() -> None:
            for process, stop in ((host.process, lambda _: host.stop()), (server.process, Process.terminate)):
                if process is not None and host.is_disabled:
                    stop(process)
                    with contextlib.suppress(ProcessLookupError):
                        await process.call(asyncio.Event().wait)
            if host.is_disabled:
                host.is_disabled = False
                self._cut_power_of([server], rng)

        if not host.is_disabled:
            host.is_disabled = True
            self.in_background(reboot())
        return host.name

    async def _disturb_switchover(self, rng: random.Random) -> str:
        """Migrate a VM, and inject a fault in the milliseconds in which it changes its host."""
        switching, kind = asyncio.Event(), rng.choice(_SWITCHOVER_FAULTS)
        self.qemus.on_switchover = lambda: self._loop.call_soon_threadsafe(switching.set)
        await self.steps["migrate"][1](self, rng)
        await wait_for_event(switching, 6.0)
        await asyncio.sleep(rng.random() * rng.choice((0.0005, 4 * self.store_delay_s, 15 * self.store_delay_s)))
        self._is_aimed = True
        choice = await self.steps[kind][1](self, rng)
        self._is_aimed = False
        return f"{kind} {choice}"

    async def _aim(self, rng: random.Random) -> None:
        if not self._is_aimed:
            await super()._aim(rng)

    # Faults of the store

    async def _stop_store(self, rng: random.Random) -> str:
        await self._aim(rng)
        self.store.stop()
        self._loop.call_later(lasts_s := duration_s(rng), self.store.start)
        return f"for {lasts_s} s"

    async def _slow_store(self, rng: random.Random) -> str:
        self.store_delay_s = rng.choice((0.2, 0.6, 2.0))
        self._loop.call_later(lasts_s := duration_s(rng), setattr, self, "store_delay_s", 0.001)
        return f"up to {self.store_delay_s} s for {lasts_s} s"

    def _old_backup(self, rng: random.Random, state: str) -> Backup:
        self.note(state)
        self.has_old_records = True
        self.void_leases(math.inf)
        for oracle in self.oracles.values():
            oracle.abandon_damage()
        return self._backups[int(rng.random() ** 2 * len(self._backups))]

    async def _restore_store(self, rng: random.Random) -> str:
        """Restore the store with all machines stopped, as the manual says, or below running services."""
        self.store.restore(self._old_backup(rng, "store-restored"))
        if rng.random() >= 0.6:
            return "services keep running"
        outages = self._cut_power_of(self.servers, rng)
        self._down_until_s[late := storage_steps.choose_server(self, rng)] += (late_s := rng.choice((0, 15)))
        return f"power cuts of {outages}; {late.name} is {late_s} s late"

    async def _restore_during_failover(self, rng: random.Random) -> str:
        """Restore the store just after it has recorded one of the steps with which a VM or its disk fails over."""

        def failover_records() -> object:
            return [self.store.records(prefix) for prefix in (records.OWNERS, records.COPIES)]

        kind, changes = rng.choice(("power-cut-host", "isolate-host", "power-cut")), rng.randint(1, 5)
        choice, seen = await self.steps[kind][1](self, rng), failover_records()
        async for _ in Polling(_DETECTION_S, 0.05):
            changes, seen = changes - (failover_records() != seen), failover_records()
            if not changes:
                self.note("store-restored-during-failover")
                break
        return f"{kind} {choice}; {await self._restore_store(rng)}"

    async def _restore_after_failover(self, rng: random.Random) -> str:
        """Restore a store that has forgotten an outage of a server, during which the guests have written."""
        outage = self._take_out(storage_steps.choose_server(self, rng), rng.choice(OUTAGES[:5]), 12.0, rng)
        for _ in range(rng.randint(4, 11)):
            await self._burst(rng)
            await asyncio.sleep(1.0)
        return f"{outage}; {await self._restore_store(rng)}"

    async def _inflict(self, kind: str, rng: random.Random, *, on_all: bool = False) -> str:
        return "not attempted" if self.has_old_records else await super()._inflict(kind, rng, on_all=on_all)

    async def _put_store_back(self, rng: random.Random) -> str:
        revision = self.store.mvcc.revision
        self.store.put_back(self._old_backup(rng, "store-put-back"))
        return f"by {revision - self.store.mvcc.revision} revisions"

    # Checks

    def _check_replicas(self) -> None:
        if not self.has_old_records:  # Otherwise the store does not know which replicas are in sync.
            super()._check_replicas()

    def _end_faults(self) -> None:
        """End all faults, except that machines and storage servers stay down."""
        for ends in itertools.combinations((self.store_machine, *(host.machine for host in self.hosts)), 2):
            self.kernel.network.heal(*ends)
        storage_steps.heal(self)
        self._thaw(self._frozen)
        self.store.start()
        self.store_delay_s = min(self.store_delay_s, 0.05)
        for host, server in zip(self.hosts, self.servers, strict=True):
            host.is_disabled = False
            if server.process is not None:
                server.process.resume()

    async def _lose_safe_host(self, rng: random.Random) -> str:
        """Cut the power of a machine that the verdict calls safe to lose, and check that all working VMs survive."""
        self._end_faults()
        self._down_until_s = {it: math.inf for it in self.servers if not it.is_running and rng.random() < 0.5}
        await asyncio.sleep(_DETECTION_S)
        safe = {it.name for it in (await simulate_host_loss(self._client)).hosts if it.alive and it.may_die}
        host = next((host for host in (self.choose_host(rng), *self.hosts) if host.name in safe), None)
        if host is not None:
            specs, server = self.records(records.VMS, records.VmSpec), self.servers[self.hosts.index(host)]
            working = [guest.oracle.name for guest in self.guests() if not guest.is_stalled]
            wanted = [name for name in working if name in specs and specs[name].running and not specs[name].paused]
            self.note("safe-host-lost-while-degraded" if self._down_until_s else "safe-host-lost")
            self.kernel.trace.note("operator", f"{host.name} is safe to lose, and loses power")
            self._cut_power_of([server], rng)
            self._down_until_s[server], lost_s = math.inf, self.kernel.world.now_s
            await self.eventually("safe-to-lose", lambda: self._without_write(wanted, lost_s), _FAILOVER_S)
        self._down_until_s.clear()
        return host.name if host else "none is safe to lose"

    def _without_write(self, names: Collection[str], since_s: float) -> str:
        idle = [name for name in names if not ((write := self.oracles[name].latest) and write.began_s > since_s)]
        for guest in self.guests():
            guest.hurry(guest.oracle.name in idle)
        return self.stopped_vm(idle) or (f"{idle[0]} cannot write" if idle else "")

    def end_faults_and_power_on(self) -> None:
        self._end_faults()
        self._down_until_s.clear()

    async def _recover(self, *, only_guests: bool = False) -> None:
        self.end_faults_and_power_on()
        tidying = asyncio.create_task(operators.keep_undoing(self))
        await self._expect("vm-runs", lambda: self.stopped_vm(self.oracles) or self._unregistered())
        if not only_guests:
            await super()._recover()
        tidying.cancel()

    def _waiting_guest(self) -> str:
        return self.stopped_vm(self.oracles) or super()._waiting_guest()

    operations = (*ServerCloud.operations, "migrate", "restart-vm", "drain", "hot-plug")
    step_counts = (5, 13)
    pauses_s = (0.01, 1.0, 3.0, 3.0, 8.0, 20.0)
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{name: (it[0] / 2, it[1]) for name, it in ServerCloud.steps.items()},
        "power-cut-host": (2, _power_cut_host),
        "isolate-host": (3, _isolate_host),
        "kill-process": (2, _kill_process),
        "freeze-process": (1, _freeze_process),
        "freeze-machine": (1, _freeze_machine),
        "disturb-switchover": (3, _disturb_switchover),
        "reboot": (1, _reboot),
        "stop-store": (2, _stop_store),
        "slow-store": (1, _slow_store),
        "restore-store": (0.5, _restore_store),
        "restore-during-failover": (1, _restore_during_failover),
        "restore-after-failover": (2, _restore_after_failover),
        "put-store-back": (0.3, _put_store_back),
        "lose-safe-host": (1, _lose_safe_host),
        **operators.STEPS,
        **room.STEPS,
        **link_faults.STEPS,
    }
