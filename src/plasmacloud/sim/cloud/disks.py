"""The profile ``disks``: real storage servers under scripted hosts, which is the fastest way to search VM storage."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Mapping
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import Facts
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.bit_rot import BitRot
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import choose_server, duration_s
from plasmacloud.sim.kernel import Process
from plasmacloud.vmc.service.requests.pool_requests import scrub_pool
from plasmacloud.vmc.storage.builtin.settings import PoolSettings

_RECOVERY_S = 180.0
_RATES = (128 << 10, 1 << 20, 100 << 20)
"""Low rates stretch a resync or a scrub of these small disks, so that writes and faults fall into it."""
_LOGGED_STATES = {
    "taking over as the primary of a disk": "takeover",
    "handing the primary role of a disk to another server": "handover",
    "repaired damaged data from another copy": "damage-repaired",
    "no space to stage a resync; overwriting the outdated replica in place": "resync-in-place",
    "cannot track changes; the next resync compares everything": "change-log-lost",
}


class DiskCloud(Cloud):
    """Two or three servers with one or two disks. Each fault ends by itself, so faults overlap with recoveries."""

    async def start(self) -> None:
        kernel, rng = self.kernel, self.kernel.rng
        count, self._replicas = rng.choice(((1, 1), (2, 2), (2, 2), (2, 2), (2, 2), (3, 2), (3, 3)))
        settings = PoolSettings(replicas=self._replicas, resync_rate=rng.choice(_RATES), scrub_rate=rng.choice(_RATES))
        self._loop, self._logged, self._rot = asyncio.get_running_loop(), asyncio.Event(), BitRot(self)
        self._down_until_s: dict[StorageServer, float] = {}
        self._client = self.connect()
        self._hosts = [kernel.add_machine(name) for name in ("h1", "h2")]
        self.store_delay_s = rng.choice((0.001, 0.001, 0.05))
        for number in range(1, count + 1):
            self.servers.append(StorageServer(kernel.add_machine(f"s{number}"), self.connect, settings))
            self.servers[-1].machine.drive.has_reflinks = rng.random() < 0.5
        self.vms = [
            ScriptedVm(self, self._client, name, self._hosts) for name in ("db", "web")[: rng.choice((1, 1, 1, 2))]
        ]
        kernel.on_log.append(self._observe)
        for work in (self._supervise(), *(vm.run() for vm in self.vms)):
            self.in_background(work)
        if rng.random() < 0.9:
            await self._await_redundancy()

    async def _supervise(self) -> None:
        while True:
            for server in self.servers:
                if self.kernel.world.now_s >= self._down_until_s.get(server, 0.0):
                    server.machine.power_on()
                    server.start()
            await asyncio.sleep(0.2)

    def _observe(self, _process: Process, event: str, _facts: Facts) -> None:
        if event in _LOGGED_STATES:
            self.note(_LOGGED_STATES[event])
        if event == "the secondary replica is in sync":
            self._loop.call_soon_threadsafe(storage_steps.check_flushed_writes, self)
        self._rot.observe()
        self._loop.call_soon_threadsafe(self._logged.set)

    async def _aim(self, rng: random.Random) -> None:
        """Wait for a moment at which a fault matters: while a server changes its state, or requests are in flight."""
        if rng.random() < 0.4:
            for _ in range(rng.randint(1, 4)):
                self._logged.clear()
                if not await wait_for_event(self._logged, 4.0):
                    break
        if rng.random() < 0.7:
            await self._burst(rng)
        await asyncio.sleep(rng.uniform(0, 0.02))

    # Steps

    async def _burst(self, rng: random.Random) -> None:
        for vm in self.vms:
            vm.guest.hurry(rng.choice((3, 10, 30)))

    def _keep_down(self, server: StorageServer, rng: random.Random) -> str:
        lasts_s = duration_s(rng)
        self._down_until_s[server] = self.kernel.world.now_s + lasts_s
        return f"{server.name} for {lasts_s} s"

    def _cut_power_of(self, servers: list[StorageServer], rng: random.Random) -> str:
        outages = ", ".join(self._keep_down(server, rng) for server in servers)
        for server in servers:
            disks = server.machine.drive.find("/pool/disks")
            if disks is not None and any(name.endswith(".stage") for name in disks.entries):
                self.note("power-cut-during-resync")
            server.machine.power_off(rng)
        self._loop.call_soon(storage_steps.check_flushed_writes, self)
        return outages

    async def _power_cut(self, rng: random.Random) -> str:
        await self._aim(rng)
        return self._cut_power_of([choose_server(self, rng)], rng)

    async def _power_cut_all(self, rng: random.Random) -> str:
        await self._aim(rng)
        return self._cut_power_of(self.servers, rng)

    async def _end_server(self, rng: random.Random, end: Callable[[Process], None]) -> str:
        await self._aim(rng)
        if (server := choose_server(self, rng)).process is not None:
            end(server.process)
        return self._keep_down(server, rng)

    async def _freeze_server(self, rng: random.Random) -> str:
        await self._aim(rng)
        server, lasts_s = choose_server(self, rng), duration_s(rng)
        if server.process is not None:
            server.process.pause()
            self._loop.call_later(lasts_s, server.process.resume)
        return f"{server.name} for {lasts_s} s"

    async def _partition(self, rng: random.Random) -> str:
        await self._aim(rng)
        machine, lasts_s = choose_server(self, rng).machine, duration_s(rng)
        others = [self.store_machine, *self._hosts, *(it.machine for it in self.servers if it.machine is not machine)]
        others = rng.sample(others, rng.randint(1, len(others)))
        for other in others:
            self.kernel.network.cut(machine, other)
            self._loop.call_later(lasts_s, self.kernel.network.heal, machine, other)
        return f"{machine.name} from {', '.join(other.name for other in others)} for {lasts_s} s"

    async def _fail_over(self, rng: random.Random) -> str:
        await self._aim(rng)
        vm = rng.choice(self.vms)
        if not vm.guest.is_idle:
            self.note("fence-during-request")
        await vm.restart()
        return vm.spec.name

    async def _stop_vm(self, rng: random.Random) -> str:
        await self._aim(rng)
        vm, lasts_s = rng.choice(self.vms), duration_s(rng)
        await vm.restart(stopped=True)
        self._loop.call_later(lasts_s, lambda: vm.is_stopped and self.in_background(vm.restart()))
        return f"{vm.spec.name} for {lasts_s} s"

    async def _read_all(self, rng: random.Random) -> None:
        rng.choice(self.vms).guest.read_all()

    async def _flip_bit(self, rng: random.Random) -> str:
        return self._rot.flip(rng)

    async def _scrub(self, _rng: random.Random | None = None) -> None:
        with contextlib.suppress(PlasmaError):
            await scrub_pool(self._client, "default")

    async def _recover(self, _rng: random.Random | None = None) -> None:
        """End all faults, and check that the disks become redundant, readable and equal on all replicas."""
        self._down_until_s.clear()
        self.kernel.network.heal_all()
        storage_steps.heal(self)
        for process in self.kernel.processes:
            process.resume()
        for vm in self.vms:
            if vm.is_stopped:
                await vm.restart()
        await self._await_redundancy()
        for vm in self.vms:
            vm.quieten()
        await self._expect("disk-usable", self._waiting_guest)
        await self._expect("replicas-equal", lambda: storage_steps.differing_replicas(self))
        for vm in self.vms:
            vm.guest.is_quiet = False

    def _waiting_guest(self) -> str:
        waiting = (vm for vm in self.vms if vm.guest.unread or not vm.guest.is_idle)
        return next((f"the requests of {vm.spec.name} fail or hang" for vm in waiting), "")

    async def _await_redundancy(self) -> None:
        await self._expect("redundancy-returns", lambda: storage_steps.missing_redundancy(self, self._replicas))

    async def _expect(self, rule: str, problem: Callable[[], str]) -> None:
        await self.eventually(rule, problem, _RECOVERY_S)

    async def _keep_scrubbing(self) -> None:
        while True:
            await self._scrub()
            await asyncio.sleep(_RECOVERY_S / 4)

    async def finish(self) -> None:
        await self._recover()
        if self._rot.unrepaired():
            self.in_background(self._keep_scrubbing())
            await self._expect("damage-repaired", self._rot.unrepaired)
        storage_steps.check_flushed_writes(self)

    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        "burst": (2, _burst),
        "read-all": (1, _read_all),
        "power-cut": (3, _power_cut),
        "power-cut-all": (2, _power_cut_all),
        "kill-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.kill)),
        "stop-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.terminate)),
        "freeze-server": (1, _freeze_server),
        "partition": (3, _partition),
        "fail-over": (3, _fail_over),
        "stop-vm": (1, _stop_vm),
        "flip-bit": (0.5, _flip_bit),
        "scrub": (0.5, _scrub),
        "recover": (2, _recover),
        **storage_steps.STEPS,
    }
    rare_states: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "takeover": ("partition", "fail-over", "recover"),
        "handover": ("hang-drive", "fill-drive", "burst"),
        "fence-during-request": ("hang-drive", "fail-over", "read-all"),
        "power-cut-during-resync": ("power-cut", "kill-server"),
        "unflushed-writes-lost": ("power-cut-all", "stop-server", "stop-vm"),
        "resync-in-place": ("fill-drive", "kill-server"),
        "change-log-lost": ("fill-drive", "backup", "power-cut"),
        "incremental-backup": ("backup", "burst", "power-cut"),
        "snapshot-read": ("snapshot", "slow-drive", "burst"),
        "damage-repaired": ("flip-bit", "stop-server", "scrub"),
    }
