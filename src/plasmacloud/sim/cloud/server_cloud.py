"""The faults and checks of storage servers and their machines, whatever runs the guests."""

import asyncio
import contextlib
import random
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import Facts
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.bit_rot import BitRot
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import choose_server, duration_s
from plasmacloud.sim.kernel import Kernel, Machine, Process
from plasmacloud.vmc.service.requests.pool_requests import scrub_pool
from plasmacloud.vmc.storage.builtin.settings import PoolSettings

_RECOVERY_S = 180.0
_RATES = (256 << 10, 2 << 20, 100 << 20)
"""Low rates stretch a resync or a scrub of these small disks, so that writes and faults fall into it."""
_BUSY_SHARE, _BUSY_IN_RESYNC_SHARE = 0.05, 0.6
"""The share of the logged events at which guests become busy."""
_LOGGED_STATES = {
    "taking over as the primary of a disk": "takeover",
    "handing the primary role of a disk to another server": "handover",
    "repaired damaged data from another copy": "damage-repaired",
    "no space to stage a resync; overwriting the outdated replica in place": "resync-in-place",
    "cannot track changes; the next resync compares everything": "change-log-lost",
}


class ServerCloud(Cloud):
    """A cloud with storage servers. Each fault ends by itself, so faults overlap with recoveries."""

    def __init__(self, kernel: Kernel, prefix: str = "") -> None:
        super().__init__(kernel, prefix)
        self._replicas = 2
        self._hosts: list[Machine] = []
        self._loop, self._logged, self._rot = asyncio.get_running_loop(), asyncio.Event(), BitRot(self)
        self._down_until_s: dict[StorageServer, float] = {}
        self._client = self.connect()
        self.store_delay_s = kernel.rng.choice((0.001, 0.001, 0.05))
        kernel.on_log.append(self._observe)
        self.in_background(self._supervise())

    @abstractmethod
    def guests(self) -> list[Guest]:
        """Return the current guest of each VM."""

    def _add_server(self, machine: Machine, host: str = "") -> None:
        rng = self.kernel.rng
        settings = PoolSettings(replicas=self._replicas, resync_rate=rng.choice(_RATES), scrub_rate=rng.choice(_RATES))
        machine.drive.has_reflinks = rng.random() < 0.5
        self.servers.append(StorageServer(machine, self.connect, settings, host))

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
            self._loop.call_soon_threadsafe(self._check_replicas)
        if self.kernel.rng.random() < (_BUSY_IN_RESYNC_SHARE if event == "starting a replica resync" else _BUSY_SHARE):
            for guest in self.guests():
                guest.hurry(10)
        self._rot.observe()
        self._loop.call_soon_threadsafe(self._logged.set)

    async def _aim(self, rng: random.Random) -> None:
        """Wait for a moment at which a fault matters: while a server changes its state, or requests are in flight."""
        if rng.random() < 0.4:
            for _ in range(rng.randint(1, 4)):
                self._logged.clear()
                await wait_for_event(self._logged, 4.0)
                if not self._logged.is_set():
                    break
        if rng.random() < 0.7:
            await self._burst(rng)
        await asyncio.sleep(rng.uniform(0, 0.02))

    # Steps

    async def _burst(self, rng: random.Random) -> None:
        for guest in self.guests():
            guest.hurry(rng.choice((3, 10, 30)))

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
        self._loop.call_soon(self._check_replicas)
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

    async def _read_all(self, _rng: random.Random) -> None:
        for guest in self.guests():
            guest.read_all()

    async def _flip_bit(self, rng: random.Random) -> str:
        return ", ".join(dict.fromkeys(self._rot.flip(rng) for _ in range(rng.choice((1, 3, 6)))))

    async def _scrub(self, _rng: random.Random | None = None) -> None:
        with contextlib.suppress(PlasmaError):
            await scrub_pool(self._client, "default")

    async def _recover(self) -> None:
        """End all faults, and check that the disks become redundant, readable and equal on all replicas."""
        self._down_until_s.clear()
        self.kernel.network.heal_all()
        storage_steps.heal(self)
        for process in filter(None, (server.process for server in self.servers)):
            process.resume()
        await self._await_redundancy()
        await self._expect("disk-usable", self._waiting_guest)
        await self._await_redundancy()  # The flush may have revealed a broken link.
        await self._expect("replicas-equal", lambda: self._waiting_guest() or storage_steps.differing_replicas(self))
        for guest in self.guests():
            guest.is_quiet = False

    def _waiting_guest(self) -> str:
        """Let each guest read its whole disk and do nothing else. Describe one that has not finished."""
        for guest in self.guests():
            if not guest.is_quiet:
                guest.is_quiet = True
                guest.read_all()
        waiting = (guest for guest in self.guests() if guest.unread or not guest.is_idle)
        return next((f"the requests of {guest.oracle.name} fail or hang" for guest in waiting), "")

    def _check_replicas(self) -> None:
        storage_steps.check_flushed_writes(self)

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
        self._check_replicas()

    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        "burst": (2, _burst),
        "read-all": (1, _read_all),
        "power-cut": (3, _power_cut),
        "power-cut-all": (2, _power_cut_all),
        "kill-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.kill)),
        "stop-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.terminate)),
        "freeze-server": (1, _freeze_server),
        "partition": (3, _partition),
        "flip-bit": (0.5, _flip_bit),
        "scrub": (0.5, _scrub),
        "recover": (2, lambda cloud, _: cloud._recover()),
        **storage_steps.STEPS,
    }
