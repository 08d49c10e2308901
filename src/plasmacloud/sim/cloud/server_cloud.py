"""The faults and checks of storage servers and their machines, whatever runs the guests."""

import asyncio
import contextlib
import random
from abc import abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import ClassVar

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import Facts
from plasmacloud.base.waiting import wait_for_event
from plasmacloud.sim.cloud import storage_steps
from plasmacloud.sim.cloud.cloud import Action, Cloud
from plasmacloud.sim.cloud.damage import BAD_SECTOR, FLIPPED_BIT, Damage
from plasmacloud.sim.cloud.guest import Guest
from plasmacloud.sim.cloud.images import Images
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import choose_server, duration_s
from plasmacloud.sim.kernel import Kernel, Machine, Process
from plasmacloud.vmc.model.bad_blocks import UNVERIFIED, Resolution
from plasmacloud.vmc.model.records import COPIES
from plasmacloud.vmc.service.bad_blocks import ask_primary
from plasmacloud.vmc.service.requests.pool_requests import scrub_pool
from plasmacloud.vmc.storage.builtin.settings import DriveSetting, PoolSettings

RECOVERY_S = 180.0
_OPERATION_S, _DEGRADING_S, _RELAPSE_S = 20.0, 8.0, 5.0
OUTAGES = ("off", "stopped", "killed", "frozen", "cut off", "cut off from its peers", "hung", "full", "failing")
_RATES = (256 << 10, 2 << 20, 100 << 20)
"""Low rates stretch a resync or a scrub of these small disks, so that writes and faults fall into it."""
_BUSY_SHARE, _BUSY_IN_RESYNC_SHARE = 0.05, 0.6
"""The share of the logged events at which guests become busy."""
_LOGGED_STATES = {
    "taking over as the primary of a disk": "takeover",
    "handing the primary role of a disk to another server": "handover",
    "finished a live restore": "live-restore-finished",
    "moved a volume to another drive": "volume-moved",
    "repaired damaged data from another copy": "damage-repaired",
    "no space to stage a resync; overwriting the outdated replica in place": "resync-in-place",
    "the last copy of a volume has lost checksums; computing them": "checksums-derived",
    "compared unverified data with another replica": "unverified-data-compared",
    "the local replica of a disk may have lost unflushed writes": "sync-unproven",
    "cannot track changes; the next resync compares everything": "change-log-lost",
}


class ServerCloud(Cloud):
    """A cloud with storage servers. Each fault ends by itself, so faults overlap with recoveries."""

    def __init__(self, kernel: Kernel, prefix: str = "") -> None:
        super().__init__(kernel, prefix)
        self._replicas = 2
        self._hosts: list[Machine] = []
        self._loop, self._logged, self._damage = asyncio.get_running_loop(), asyncio.Event(), Damage(self)
        self._images = Images(self)
        self._down_until_s: dict[StorageServer, float] = {}
        self._committed = asyncio.Event()  # is set when a disk's record changes
        self._armed_until_s = 0.0  # A fault may still wait for its sync until then.
        self._degraded_until_s = 0.0
        self._client = self.connect()
        self.store_delay_s = kernel.rng.choice((0.001, 0.001, 0.05))
        kernel.on_log.append(self._observe)
        self.in_background(self._supervise())

    @abstractmethod
    def guests(self) -> list[Guest]:
        """Return the current guest of each VM."""

    def _add_server(self, machine: Machine, host: str = "") -> None:
        rng = self.kernel.rng
        settings = PoolSettings(
            replicas=self._replicas,
            resync_rate=rng.choice(_RATES),
            scrub_rate=rng.choice(_RATES),
            drives=tuple(DriveSetting("hdd", Path(path)) for path in machine.drives if path != "/"),
        )
        for drive in machine.drives.values():
            drive.has_reflinks = rng.random() < 0.5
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
        if self.kernel.rng.random() < (_BUSY_IN_RESYNC_SHARE if event == "starting a replica resync" else _BUSY_SHARE):
            for guest in self.guests():
                guest.hurry(10)
        self._damage.observe()
        self._loop.call_soon_threadsafe(self._images.check_recipients)
        self._loop.call_soon_threadsafe(self._logged.set)

    def _observe_change(self, method: str, body: bytes) -> None:
        super()._observe_change(method, body)
        if COPIES.encode() in body:
            self._loop.call_soon_threadsafe(self._check_replicas)
            self._loop.call_soon_threadsafe(self._committed.set)

    async def _aim(self, rng: random.Random) -> None:
        """Wait for a moment at which a fault matters: while a server changes its state, or requests are in flight."""
        if rng.random() < 0.4:
            await self._await_events(rng.randint(1, 4))
        if rng.random() < 0.7:
            await self._burst(rng)
        await asyncio.sleep(rng.uniform(0, 0.02))

    async def _await_events(self, count: int) -> None:
        """Wait until the product has logged this many events, or has become silent."""
        for _ in range(count):
            self._logged.clear()
            await wait_for_event(self._logged, 4.0)
            if not self._logged.is_set():
                break

    async def _aim_at_recovery(self, server: StorageServer, rng: random.Random) -> None:
        """Wait for a moment in the recovery of a server: its Nth sync, the Nth logged event, or any early time."""
        if (choice := rng.random()) < 0.4:
            sync = storage_steps.hang_in_sync([server.machine], int(50 ** rng.random() ** 0.7), rng.choice((0.2, 2.0)))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(sync, _RELAPSE_S)
        elif choice < 0.8:
            await self._await_events(rng.randint(1, 8))
        else:
            await asyncio.sleep(rng.uniform(0, _RELAPSE_S))

    async def degrade(self, rng: random.Random) -> str:
        """Often take one replica of redundant disks out, so that what follows meets its absence or its resync."""
        if rng.random() < 0.3 or self._replicas < 2 or storage_steps.missing_redundancy(self, self._replicas):
            return ""
        server, how = choose_server(self, rng), rng.choice(("stopped", "killed", *["read-only"] * 4))
        outage = self._take_out(server, how, lasts_s := rng.choice((_DEGRADING_S, 100.0, 100.0, 100.0)), rng)
        self._degraded_until_s = self.kernel.world.now_s + lasts_s
        for _ in range(4):
            for guest in self.guests():
                guest.scatter()
            await asyncio.sleep(_DEGRADING_S / 4)
        self.note("operation-while-degraded")
        return f", after {outage}"

    # Steps

    async def _relapse(self, rng: random.Random) -> str:
        """Let an outage return during its recovery, or strike another server then. Operations begin in both phases."""
        world, server, how, events = self.kernel.world, choose_server(self, rng), rng.choice(OUTAGES), list[str]()
        kinds = rng.choices(self.operations, k=2)

        async def operate() -> None:
            await self._burst(rng)
            if rng.random() < 0.5:
                kind = rng.choice(kinds)
                events.append(f"{kind} {await self.steps[kind][1](self, rng) or ''}".strip())

        for _ in range(rng.choice((1, 1, 2, 3))):
            until_s = world.now_s + (lasts_s := duration_s(rng))
            events.append(self._take_out(server, how, lasts_s, rng))
            await asyncio.sleep(rng.uniform(0, lasts_s))
            await operate()
            await asyncio.sleep(until_s - world.now_s)
            await self._aim_at_recovery(server, rng)
            await operate()
            server, how = rng.choice((server, choose_server(self, rng))), rng.choice((how, rng.choice(OUTAGES)))
        self.note("fault-during-recovery")
        return "; ".join([*events, self._take_out(server, how, duration_s(rng), rng)])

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

    async def _damaging_power_cut(self, rng: random.Random) -> str:
        """Cut the power of one or all servers, and damage blocks at rest, as SSDs without power-loss protection do."""
        await self._aim(rng)
        damage, servers = await self._inflict(FLIPPED_BIT, rng), rng.choice((self.servers, [choose_server(self, rng)]))
        await asyncio.sleep(0.001)
        return f"{self._cut_power_of(servers, rng)}; {damage}"

    def _take_out(self, server: StorageServer, how: str, lasts_s: float, rng: random.Random) -> str:
        """Begin one of the `OUTAGES`, or make the volumes of a server ``read-only``."""
        process, network = server.process, self.kernel.network
        if how == "off":
            self._cut_power_of([server], rng)
        elif how in ("stopped", "killed") and process is not None:
            (process.kill if how == "killed" else process.terminate)()
        elif how == "frozen" and process is not None:
            process.pause()
            self._loop.call_later(lasts_s, process.resume)
        elif how == "hung":
            storage_steps.stall(self, server, rng.choice(("all", "write", "sync")), lasts_s, rng)
        elif how == "full":
            storage_steps.fill(server, lasts_s, rng)
        elif how == "failing":
            storage_steps.inject_errors(self, server, lasts_s, rng)
        elif how == "read-only":
            storage_steps.fail_operations(self, server, lasts_s, rng, affected="write", share=1.0, only_volumes=True)
        elif how.startswith("cut off"):
            for other in self.kernel.machines.values() if how == "cut off" else (it.machine for it in self.servers):
                network.cut(server.machine, other)
                self._loop.call_later(lasts_s, network.heal, server.machine, other)
        if how in ("off", "stopped", "killed"):
            self._down_until_s[server] = self.kernel.world.now_s + lasts_s
        return f"{server.name} is {how} for {lasts_s} s"

    async def _fail_at_sync(self, rng: random.Random, how: str, *, hits_all: bool = False) -> str:
        """Begin an operation, and take one or all servers out in the middle of one of the syncs that follow."""
        kind, server, count = rng.choice(self.operations), choose_server(self, rng), int(50 ** rng.random() ** 0.7)
        choice = await self.steps[kind][1](self, rng)

        async def cut() -> None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(storage_steps.hang_in_sync([server.machine], count, 0.2), _OPERATION_S)
                self.note(f"{how}-in-sync")
                for each in self.servers if hits_all else [server if how == "off" else choose_server(self, rng)]:
                    self._take_out(each, how, duration_s(rng), rng)

        if kind.endswith("-server"):  # The resync begins when that server returns.
            await asyncio.sleep(min(_OPERATION_S, max(self._down_until_s.values()) - self.kernel.world.now_s))
        self._armed_until_s = self.kernel.world.now_s + _OPERATION_S
        self.in_background(cut())
        return f"{'all ' * hits_all}{how} in sync {count} of {server.name} after {kind} {choice or ''}"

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

    async def _fail_link(self, rng: random.Random) -> str:
        """Let a machine's link to the other servers fail for long. Its messages to the store may be delayed too."""
        machine, network, lasts_s = choose_server(self, rng).machine, self.kernel.network, rng.randint(15, 45)
        how, delays_store = rng.choice(("is lossy", "flaps", "is down")), rng.random() < 0.5
        delayed = [str(it) for it in machine.processes if delays_store and it.name in ("pool", "agent")]

        def for_peers(change: Callable[[Machine, Machine], None]) -> None:
            for server in self.servers:
                change(machine, server.machine)

        async def fail() -> None:
            self.store_losses.update(dict.fromkeys(delayed, 0.8))
            try:
                if how == "is lossy":
                    network.losses[machine] = rng.choice((0.1, 0.3, 0.3))
                    await asyncio.sleep(lasts_s)
                while how != "is lossy":
                    self._committed.clear()
                    await wait_for_event(self._committed, rng.uniform(0, 10) if how == "flaps" else 0.0)
                    for_peers(network.cut)
                    await asyncio.sleep(rng.uniform(0, 6) if how == "flaps" else lasts_s)
                    for_peers(network.heal)
            finally:
                for_peers(network.heal)
                network.losses.pop(machine, None)
                for name in delayed:
                    self.store_losses.pop(name, None)

        self.link_faults.append(task := self.in_background(fail()))
        self._loop.call_later(lasts_s, task.cancel)
        await asyncio.sleep(rng.uniform(0, 10))
        return f"{machine.name} {how} for {lasts_s} s{', with delays to the store' * delays_store}"

    async def _read_all(self, _rng: random.Random) -> None:
        for guest in self.guests():
            guest.read_all()

    async def _long_outage(self, rng: random.Random) -> str:
        """Keep a server off or cut off for up to minutes, so that long timers expire and lists of writes are folded."""
        await self._aim(rng)
        server, lasts_s = choose_server(self, rng), round(20 * 12 ** rng.random() ** 2)
        how, until_s = rng.choice(("off", "stopped", "cut off")), self.kernel.world.now_s + lasts_s
        outage = self._take_out(server, how, lasts_s, rng)
        while self.kernel.world.now_s < until_s:
            await asyncio.sleep(rng.uniform(2, 10))
            for guest in self.guests():
                guest.hurry(2)
        return outage

    async def _inflict(self, kind: str, rng: random.Random, *, on_all: bool = False) -> str:
        blocks = [self._damage.inflict(kind, rng, on_all=on_all) for _ in range(rng.choice((1, 3, 6)))]
        return ", ".join(dict.fromkeys(blocks))

    async def _scrub(self, _rng: random.Random | None = None) -> None:
        with contextlib.suppress(PlasmaError):
            await scrub_pool(self._client, "default")

    async def _keep_scrubbing(self) -> None:
        while True:
            await self._scrub()
            await asyncio.sleep(RECOVERY_S / 4)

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
        await self._accept_unverified_data()
        for guest in self.guests():
            guest.is_quiet = False

    async def _accept_unverified_data(self) -> None:
        """Act as the operator whom backups and second sites await, if no replica could verify derived checksums."""
        if not self.kernel.trace.counts.get("checksums-derived"):
            return
        await asyncio.sleep(_OPERATION_S)
        for _, oracle, _ in list(storage_steps.replicas(self)):
            with contextlib.suppress(PlasmaError):
                if any(it.state == UNVERIFIED for it in (await ask_primary(self._client, oracle.name, None)).ranges):
                    self.note("unverified-data-accepted")
                    oracle.abandoned |= oracle.damaged
                    await ask_primary(self._client, oracle.name, None, Resolution(action="accept"))

    def _waiting_guest(self) -> str:
        """Let each guest read its whole disk and do nothing else. Describe one that has not finished."""
        for guest in self.guests():
            if not guest.is_quiet:
                guest.is_quiet = True
                guest.read_all()
        waiting = (guest for guest in self.guests() if not (guest.has_read_all and guest.is_idle))
        return next((f"the requests of {guest.oracle.name} fail or hang" for guest in waiting), "")

    def _check_replicas(self) -> None:
        storage_steps.check_flushed_writes(self)
        storage_steps.check_volumes(self)

    async def _await_redundancy(self) -> None:
        await self._expect("redundancy-returns", lambda: storage_steps.missing_redundancy(self, self._replicas))

    async def _expect(self, rule: str, problem: Callable[[], str]) -> None:
        await self.eventually(rule, problem, RECOVERY_S)

    async def finish(self) -> None:
        await self._recover()
        if self._damage.unrepaired():
            self.in_background(self._keep_scrubbing())
            await self._expect("damage-repaired", self._damage.unrepaired)
        await self._expect("image-kept", self._images.differing_server)
        self._check_replicas()

    operations: ClassVar[tuple[str, ...]] = ("stop-server", "kill-server", "snapshot", "change-image")
    """The steps that begin work with many syncs. The first two lead to a resync."""
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        "burst": (2, _burst),
        "read-all": (1, _read_all),
        "power-cut": (3, _power_cut),
        "power-cut-all": (2, _power_cut_all),
        "damaging-power-cut": (2, _damaging_power_cut),
        "cut-at-sync": (3, lambda cloud, rng: cloud._fail_at_sync(rng, "off")),
        "cut-all-at-sync": (2, lambda cloud, rng: cloud._fail_at_sync(rng, "off", hits_all=True)),
        "fail-at-sync": (4, lambda cloud, rng: cloud._fail_at_sync(rng, rng.choice(OUTAGES[2:]))),
        "kill-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.kill)),
        "stop-server": (2, lambda cloud, rng: cloud._end_server(rng, Process.terminate)),
        "freeze-server": (1, _freeze_server),
        "partition": (3, _partition),
        "fail-link": (4, _fail_link),
        "relapse": (4, _relapse),
        "change-image": (1.5, lambda cloud, rng: cloud._images.change(rng)),
        "long-outage": (0.3, _long_outage),
        "recover": (2, lambda cloud, _: cloud._recover()),
        "flip-bit": (2, lambda cloud, rng: cloud._inflict(FLIPPED_BIT, rng)),
        "flip-all-copies": (1, lambda cloud, rng: cloud._inflict(FLIPPED_BIT, rng, on_all=True)),
        "bad-sector": (1, lambda cloud, rng: cloud._inflict(BAD_SECTOR, rng, on_all=rng.random() < 0.2)),
        "scrub": (0.5, _scrub),
        **storage_steps.STEPS,
    }
