"""The profile ``disks``: real storage servers under scripted hosts, which is the fastest way to search VM storage."""

import asyncio
import functools
import random
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.scripted_vm import ScriptedVm
from plasmacloud.sim.cloud.server_cloud import ServerCloud
from plasmacloud.sim.cloud.storage_steps import check_flushed_writes, choose_server, duration_s, replicas, stall


class DiskCloud(ServerCloud):
    """Up to three servers with one or two disks."""

    vms: list[ScriptedVm]

    async def start(self) -> None:
        kernel, rng = self.kernel, self.kernel.rng
        count, self._replicas = rng.choice(((1, 1), (2, 2), (2, 2), (2, 2), (2, 2), (3, 2), (3, 3)))
        self._hosts = [kernel.add_machine(name) for name in ("h1", "h2")]
        for number in range(1, count + 1):
            self._add_server(kernel.add_machine(f"s{number}"))
            self.servers[-1].machine.drive.straggler_share = rng.choice((0.0, 0.01, 0.05))
        names = ("db", "web") if rng.random() < 0.25 else ("db",)
        self.vms = [ScriptedVm(self, self._client, name, self._hosts) for name in names]
        for vm in self.vms:
            vm.oracle.on_flush = functools.partial(check_flushed_writes, self)
            self.in_background(vm.run())
        if rng.random() < 0.9:
            await self._await_redundancy()

    def guests(self) -> list[Guest]:
        return [vm.guest for vm in self.vms]

    async def _aim(self, rng: random.Random) -> None:
        """Also let some faults arrive in the middle of a system call."""
        await super()._aim(rng)
        if (timing := self.kernel.rng).random() < 0.4:
            stall(
                self, choose_server(self, timing), timing.choice(("write", "write", "sync")), timing.uniform(0.05, 0.8)
            )
            await self._burst(timing)
            await asyncio.sleep(0.02)

    async def _fail_over(self, rng: random.Random) -> str:
        await self._aim(rng)
        vm = rng.choice(self.vms)
        if not vm.guest.is_idle:
            self.note("fence-during-request")
        await vm.restart()
        return vm.spec.name

    async def _isolate(self, rng: random.Random) -> str:
        """Cut off a server together with the guests, which fail over, as on a machine that has both roles."""
        machine, lasts_s = choose_server(self, rng).machine, 5 + duration_s(rng)
        for other in (self.store_machine, *(server.machine for server in self.servers)):
            self.kernel.network.cut(machine, other)
            self._loop.call_later(lasts_s, self.kernel.network.heal, machine, other)
        for guest in self.guests():
            guest.scatter()
        await asyncio.sleep(rng.uniform(0, 3))
        for vm in self.vms:
            await vm.restart()
        return f"{machine.name} for {lasts_s:g} s"

    async def _lose_primaries(self, rng: random.Random) -> None:
        """Let a primary lose power with writes that only it has, and kill its successor once it is in sync again."""
        await self._recover()
        first, *others = next(replicas(self))[2]
        await asyncio.sleep(rng.uniform(0, 12))
        for other in others:
            self.kernel.network.cut(first.machine, other.machine)
        for guest in self.guests():
            guest.scatter()
        await asyncio.sleep(rng.uniform(0, 0.5))
        self._cut_power_of([first], rng)
        self._down_until_s[first] += 12
        self.kernel.network.heal_all()
        for vm in self.vms:
            await vm.restart()
        await asyncio.sleep(11)
        await self._read_all(rng)
        await self._await_redundancy()
        if (successor := next(replicas(self))[2][0]).process is not None:
            successor.process.kill()
            self._keep_down(successor, rng)
        await self._read_all(rng)

    async def _stop_vm(self, rng: random.Random) -> str:
        await self._aim(rng)
        vm, lasts_s = rng.choice(self.vms), duration_s(rng)
        await vm.restart(stopped=True)
        self._loop.call_later(lasts_s, lambda: self.in_background(vm.restart()) if vm.is_stopped else None)
        return f"{vm.spec.name} for {lasts_s} s"

    async def _roll_back(self, rng: random.Random) -> str:
        vm = rng.choice(self.vms)
        self.in_background(vm.roll_back(rng.uniform(0, 8)))
        return vm.spec.name

    async def _grow(self, rng: random.Random) -> str:
        vm = rng.choice(self.vms)
        await vm.change(disk_bytes=vm.spec.disk_bytes + rng.choice((512, 1 << 20, 64 << 20)))
        return f"{vm.spec.name} to {vm.spec.disk_bytes} bytes"

    async def _recover(self) -> None:
        for vm in self.vms:
            if vm.is_stopped:
                await vm.restart()
        await super()._recover()

    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **ServerCloud.steps,
        "fail-over": (5, _fail_over),
        "isolate": (2, _isolate),
        "lose-primaries": (0.3, _lose_primaries),
        "roll-back": (1, _roll_back),
        "grow": (0.5, _grow),
        "stop-vm": (1, _stop_vm),
    }
    rare_states: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "takeover": ("isolate", "burst", "recover"),
        "handover": ("hang-drive", "fill-drive", "burst"),
        "fence-during-request": ("hang-drive", "fail-over", "read-all"),
        "power-cut-during-resync": ("power-cut", "kill-server"),
        "unflushed-writes-lost": ("power-cut-all", "stop-server", "stop-vm"),
        "resync-in-place": ("fill-drive", "kill-server"),
        "change-log-lost": ("fill-drive", "backup", "power-cut"),
        "incremental-backup": ("backup", "burst", "power-cut"),
        "rollback": ("roll-back", "burst", "power-cut"),
        "snapshot-read": ("snapshot", "slow-drive", "burst"),
        "damage-repaired": ("flip-bit", "stop-server", "scrub"),
    }
