"""The profile ``disks``: real storage servers under scripted hosts, which is the fastest way to search VM storage."""

import asyncio
import contextlib
import itertools
import math
import random
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.copied_damage import copy_bad_block
from plasmacloud.sim.cloud.damage import BAD_SECTOR, FLIPPED_BIT, FLIPPED_CRC
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.oracle import VOLUMES
from plasmacloud.sim.cloud.scripted_vm import LOST_WRITES, ScriptedVm
from plasmacloud.sim.cloud.server_cloud import OUTAGES, ServerCloud
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import (
    check_flushed_writes,
    choose_server,
    duration_s,
    hang_in_sync,
    replicas,
    stall,
)
from plasmacloud.sim.kernel.drive import Inode
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.model.bad_blocks import Resolution
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.bad_blocks import ask_primary
from plasmacloud.vmc.service.promotion import promote_replica

_MASKED_WITHIN_S = 15.0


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
        self.vms = []
        for name in names:
            self._add_vm(ScriptedVm(self, self._client, name, self._hosts))
        if rng.random() < 0.9:
            await self._await_redundancy()

    def _add_vm(self, vm: ScriptedVm) -> None:
        self.vms.append(vm)
        vm.oracle.on_flush = lambda extents: check_flushed_writes(self, extents)
        self.in_background(vm.run())

    def guests(self) -> list[Guest]:
        return [vm.guest for vm in self.vms]

    async def _aim(self, rng: random.Random) -> None:
        """Also let some faults arrive in the middle of a system call."""
        await super()._aim(rng)
        if (timing := self.kernel.rng).random() < 0.4:
            server, affected = choose_server(self, timing), timing.choice(("write", "write", "sync"))
            stall(self, server, affected, timing.uniform(0.05, 0.8), timing)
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
        stopped = vm.guest  # The timer must not end a later stop by another step.
        self._loop.call_later(lasts_s, lambda: self.in_background(vm.restart()) if vm.guest is stopped else None)
        return f"{vm.spec.name} for {lasts_s} s"

    async def _roll_back(self, rng: random.Random) -> str:
        vm = rng.choice(self.vms)
        self.in_background(vm.roll_back(rng.uniform(0, 8)))
        return vm.spec.name

    async def _grow(self, rng: random.Random) -> str:
        vm = rng.choice(self.vms)
        await vm.change(disk_bytes=vm.spec.disk_bytes + rng.choice((512, 1 << 20, 64 << 20)))
        return f"{vm.spec.name} to {vm.spec.disk_bytes} bytes"

    async def _hot_plug(self, rng: random.Random) -> str:
        vm = rng.choice(self.vms)
        return f"{vm.name} {await vm.hot_plug()}"

    async def _settle(self) -> bool:
        """End all faults, also those that are still to come, and return whether the disks are replicated."""
        await asyncio.sleep(self._armed_until_s - self.kernel.world.now_s)
        await self._recover()
        await self._expect("redundancy-returns", self._uncompared_replica)
        return self._replicas > 1

    def _uncompared_replica(self) -> str:
        """Describe an in-sync replica that has lost power and not been compared since. Its takeover restarts guests."""
        lost = {(it.name, disk) for it in self.records(SERVERS, DiskServer).values() for disk in it.lost_power or ()}
        in_sync = {(server.name, disk) for disk, _, servers in replicas(self) for server in servers}
        return next((f"{disk} on {name} has not been compared" for name, disk in sorted(lost & in_sync)), "")

    async def outlast_fault(self, rng: random.Random, how: str = "", role: int = 0) -> str:
        """Check that the same guests keep writing during one of the `OUTAGES`. The primary has the ``role`` 0."""
        if not await self._settle():
            return "there is only one replica"
        guests, world, counts = self.guests(), self.kernel.world, self.kernel.trace.counts
        server = next(replicas(self))[2][role] if how else choose_server(self, rng)
        since_s, restarts = world.now_s, counts.get(LOST_WRITES)
        outage = self._take_out(server, how or rng.choice(OUTAGES), _MASKED_WITHIN_S + 1, rng)

        def stalled() -> str:
            if counts.get(LOST_WRITES) != restarts:
                raise Violation("no-needless-restart", f"a guest was restarted although only {outage}")
            for guest in (each for each in self.guests() if each in guests):
                guest.hurry(3)
                if not any(since_s < it.began_s and it.flushed_s < math.inf for it in guest.oracle.recent):
                    return f"{guest.oracle.name} cannot write while {outage}"
            return ""

        await self.eventually("disk-usable", stalled, _MASKED_WITHIN_S)
        self.note("fault-masked")
        return outage

    async def _promote_outdated(self, rng: random.Random) -> str:
        """Lose the only in-sync replica before or during the other's resync. That one must hold a past moment."""
        (vm, *others), world = self.vms, self.kernel.world
        if not await self._settle() or others or self._replicas > 2 or vm.is_busy:
            return "not attempted"
        (disk, oracle, (primary, outdated)), since_s = next(replicas(self)), world.now_s

        async def keep_promoting() -> None:
            while True:
                await asyncio.sleep(1.0)
                with contextlib.suppress(PlasmaError):
                    await promote_replica(self._client, vm.name, outdated.name)
                    self.note("outdated-replica-promoted")

        async with vm.maintaining:
            outage = self._take_out(outdated, rng.choice(("off", "stopped", "killed")), 5.0, rng)
            for _ in range(5):
                vm.guest.scatter()
                await asyncio.sleep(1.0)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(hang_in_sync([outdated.machine], rng.randint(1, 30), 0.2), 5.0)
            self._take_out(primary, "off", math.inf, rng)
            self._cut_power_of([outdated] * rng.choice((0, 0, 1)), rng)
            await asyncio.sleep(0.01)
            oracle.allow_return_to(since_s)
            oracle.abandon_damage()
            lost_s, operator = world.now_s - 0.005, asyncio.create_task(keep_promoting())
            await vm.restart(stopped=True)
            await self._expect("outdated-replica-usable", lambda: "the disk is unavailable" * (not vm.is_fenced))
            successor = next(servers[0] for name, _, servers in replicas(self) if name == disk)
            oracle.check_copy("the promoted replica", areas := successor.contents(disk, oracle.areas), since_s, lost_s)
            oracle.adopt(areas, has_crashed=successor.crashed_s >= since_s)
            operator.cancel()
            try:
                oracle.check_copy("the promoted replica", areas, lost_s, lost_s)
            except Violation:  # It lacks flushed writes, which the old primary must keep until the operator chooses.
                self.note("replicas-diverged")
                self._down_until_s.clear()
                await asyncio.sleep(_MASKED_WITHIN_S)
                oracle.check_copy("the diverged replica", primary.contents(disk, oracle.areas), lost_s, lost_s)
        operator = asyncio.create_task(keep_promoting())
        await self._recover()
        operator.cancel()
        return outage

    # Damage

    async def _damage_side_file(self, suffix: str, rng: random.Random, *, is_unreadable: bool = False) -> str:
        return self._damage.damage_side_file(suffix, rng, is_unreadable=is_unreadable)

    async def _lose_side_files(self, suffix: str, rng: random.Random) -> str:
        """Delete the change logs or the checksums of a stopped server, as a check of its file system may do."""
        await self._stop_briefly(server := choose_server(self, rng))
        for directory, name in () if server.is_running else self._side_files(server, suffix):
            self.note(f"lost{suffix}")
            directory.drive.set_entries((directory, name, None))
            directory.durable_entries.pop(name, None)
        return server.name

    async def _revert_side_files(self, suffix: str, rng: random.Random) -> str:
        """Stop a server cleanly, and put earlier copies of its change logs or checksums back."""
        server = choose_server(self, rng)
        files = {(directory, name): directory.entries[name] for directory, name in self._side_files(server, suffix)}
        copies = {place: file.durable_copy() for place, file in files.items()}
        await self._burst(rng)
        await asyncio.sleep(age_s := duration_s(rng))
        await self._stop_briefly(server)
        if server.is_running or server.crashed_s > server.restarted_s:
            return "not attempted"
        for (directory, name), file in files.items():
            if directory.entries.get(name) is file:
                self.note(f"reverted{suffix}")
                directory.drive.set_entries((directory, name, copies[directory, name]))
                directory.durable_entries[name] = copies[directory, name]
                server.crashed_s = self.kernel.world.now_s  # A copy of an open file shows no clean stop.
        return f"{server.name} by {age_s} s"

    async def _stop_briefly(self, server: StorageServer) -> None:
        self._down_until_s[server] = self.kernel.world.now_s + 1.0
        if server.process is not None:
            server.process.terminate()
        await asyncio.sleep(0.8)

    def _side_files(self, server: StorageServer, suffix: str) -> list[tuple[Inode, str]]:
        volumes = itertools.product(replicas(self), VOLUMES)
        return [place for (disk, _, _), volume in volumes if (place := server.sidecar(disk, volume, suffix))]

    async def _copy_bad_block(self, rng: random.Random) -> None:
        await self._recover()
        (primary, *others), vm = next(replicas(self))[2], self.vms[0]
        for guest in self.guests():
            guest.is_quiet = True
        await asyncio.sleep(15)
        for server in self.servers:
            if server is not primary and server.process is not None:
                self._down_until_s[server] = math.inf
                server.process.terminate()
        await asyncio.sleep(15)
        before = set(vm.oracle.damaged)
        self._damage.inflict(rng.choice((FLIPPED_BIT, BAD_SECTOR)), rng)
        for block in vm.oracle.damaged - before if others else ():
            with contextlib.suppress(PlasmaError):
                await copy_bad_block(self, self._client, vm.spec, vm.oracle, block, self._recover)
        await self._recover()

    async def _resolve_bad_blocks(self, rng: random.Random) -> str:
        vm, action = rng.choice(self.vms), rng.choice((Resolution(action="zero"), Resolution(action="accept")))
        await self._read_all(rng)
        await asyncio.sleep(1.0)
        vm.oracle.abandoned |= vm.oracle.damaged
        with contextlib.suppress(PlasmaError, TimeoutError):
            return f"{(await asyncio.wait_for(ask_primary(self._client, vm.name, None, action), 30)).resolved} blocks"
        return "refused"

    async def _recover(self) -> None:
        for vm in self.vms:
            if vm.is_stopped:
                await vm.restart()
        await super()._recover()

    operations: ClassVar[tuple[str, ...]] = (*ServerCloud.operations, "roll-back", "grow", "hot-plug", "fail-over")
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **ServerCloud.steps,
        "fail-over": (5, _fail_over),
        "isolate": (2, _isolate),
        "lose-primaries": (0.3, _lose_primaries),
        "outlast-fault": (1.5, outlast_fault),
        "promote-outdated": (0.7, _promote_outdated),
        "roll-back": (1, _roll_back),
        "grow": (0.5, _grow),
        "hot-plug": (1.5, _hot_plug),
        "stop-vm": (1, _stop_vm),
        "flip-crc": (0.5, lambda cloud, rng: cloud._inflict(FLIPPED_CRC, rng)),
        "flip-change-log": (0.1, lambda cloud, rng: cloud._damage_side_file(".changes", rng)),
        "break-change-log": (0.5, lambda cloud, rng: cloud._damage_side_file(".changes", rng, is_unreadable=True)),
        "break-checksums": (0.5, lambda cloud, rng: cloud._damage_side_file(".crc", rng, is_unreadable=True)),
        "lose-change-logs": (1, lambda cloud, rng: cloud._lose_side_files(".changes", rng)),
        "lose-checksums": (0.5, lambda cloud, rng: cloud._lose_side_files(".crc", rng)),
        "revert-change-logs": (0.5, lambda cloud, rng: cloud._revert_side_files(".changes", rng)),
        "revert-checksums": (1, lambda cloud, rng: cloud._revert_side_files(".crc", rng)),
        "copy-bad-block": (0.2, _copy_bad_block),
        "resolve-bad-blocks": (0.3, _resolve_bad_blocks),
    }
