"""The steps of ``vm-why-slow``: a committing Linux guest is slowed in five ways, and the product's advice is followed.

The pool of each machine lies on a drive of its own with a fixed bandwidth, so the result does not depend on this
computer's drives. The CPU hog shares one core with the guest, however many this computer has.
"""

import asyncio
import contextlib
import os
import shlex
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import msgspec

from plasmacloud.guests import linux
from plasmacloud.guests.linux.recipes import LOAD_GUEST
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.sandbox.disks.throttled import ThrottledDrives

ONLY: Final = "faults"
RECOVERED: Final = 0.8
_VM: Final = "db"
_HOST: Final = "h1"
_DRIVE_BYTES_PER_S: Final = 24 << 20
_SLOW_WRITES_PER_S: Final = 20
_RATE_S: Final = 8.0
_RECOVERY_PERIODS: Final = 3
_PERIOD_S: Final = 15
_SETTLE_S: Final = 5.0


class _Scene:
    """The cluster with its drives and its committing guest."""

    def __init__(self, rig: ClusterRig, drives: ThrottledDrives) -> None:
        self.rig, self.drives = rig, drives
        self.has_writer = False

    async def plasma(self, command: str) -> str:
        return await self.rig.plasma(_HOST, *shlex.split(command))

    async def create(self, name: str, flags: str, ready: bytes = b"LOADED.") -> None:
        await self.plasma(f"vm create load {name} --memory {linux.MEMORY_MIB}MiB --network none {flags}")

        async def is_ready() -> bool:
            return any(ready in log for log in self.rig.consoles(name))

        await self.rig.until(f"{name} works", is_ready)

    def limit_drives(self, bytes_per_s: int = _DRIVE_BYTES_PER_S) -> None:
        for name in NAMES:
            self.drives.limit(name, bytes_per_s=bytes_per_s)

    async def prepare_writer(self) -> None:
        """Create a paused VM with one full replica, which writes again when it is resumed."""
        if not self.has_writer:
            self.has_writer = True
            self.limit_drives(0)
            await self.plasma(f"vm pause {_VM}")
            await self.create("bulk", "--replicas 1 --disk 0 --disk 1GiB,name=write --hosts h2")
            await self.plasma("vm pause bulk")
            await self.plasma(f"vm resume {_VM}")
            self.limit_drives()

    async def until_replicas(self, count: int) -> None:
        async def has_replicas() -> bool:
            return len(await self.replicas()) == count

        await self.rig.until(f"{_VM} has {count} replicas", has_replicas)

    async def replicas(self) -> list[str]:
        key = f"/plasmacloud/vmc/v1/copies/{_VM}-"
        copies = msgspec.json.decode(await self.plasma(f"kv get --prefix {key} --print-value-only"))
        return [copies["server"], *([copies["replica"], *copies["others"]] if copies["in_sync"] else [])]

    async def commit_rate(self, duration_s: float = _RATE_S) -> float:
        before, began_s = self._commits(), time.monotonic()
        await asyncio.sleep(duration_s)
        return (self._commits() - before) / (time.monotonic() - began_s)

    def _commits(self) -> int:
        records = (record for log in self.rig.consoles(_VM) for record in linux.parse_console(log[-200:]))
        return max((record.number for record in records if isinstance(record, linux.Commit)), default=0)

    async def diagnosis(self) -> Any:
        words = ("vm", "why-slow", _VM, "--last", f"{_PERIOD_S}s")
        answer = await self.rig.ask(_HOST, *words)
        await self.rig.plasma(_HOST, *words)  # The evidence also has what a person would see.
        return answer

    def pin(self, vm: str, cpus: set[int]) -> None:
        pids = [pid for name in NAMES for pid in self.rig.machines.processes(name, f"guest={vm}.g")]
        if not pids:
            raise WaitTimeout(f"no process of {vm} was found")
        for thread in (int(each) for pid in pids for each in os.listdir(f"/proc/{pid}/task")):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(thread, cpus)


_Fault = tuple[str, str, Callable[[], Awaitable[object]]]
"""The kind and the culprit that the product must name, and the function that begins the fault."""


@contextlib.asynccontextmanager
async def _cpu_hog(scene: _Scene) -> AsyncIterator[_Fault]:
    every = os.sched_getaffinity(0)
    await scene.create("hog", f"--cpus 2 --disk 0 --disk 1MiB,name=spin --hosts {_HOST}")
    await scene.plasma("vm pause hog")
    for vm in (_VM, "hog"):
        scene.pin(vm, {max(every)})
    yield "cpu-neighbour", "hog", lambda: scene.plasma("vm resume hog")
    await scene.plasma("vm stop hog --force")
    scene.pin(_VM, every)


@contextlib.asynccontextmanager
async def _own_limit(scene: _Scene) -> AsyncIterator[_Fault]:
    yield "disk-limit", _VM, lambda: scene.plasma(f"vm set {_VM} --disk-iops 20")


@contextlib.asynccontextmanager
async def _neighbour_writes(scene: _Scene) -> AsyncIterator[_Fault]:
    await scene.prepare_writer()
    yield "disk-neighbour", "bulk", lambda: scene.plasma("vm resume bulk")
    await scene.plasma("vm pause bulk")


@contextlib.asynccontextmanager
async def _resync(scene: _Scene) -> AsyncIterator[_Fault]:
    await scene.prepare_writer()
    yield "resync", "bulk", lambda: scene.plasma("vm set bulk --replicas 2 --no-wait")
    is_running = not (await scene.rig.ask(_HOST, "vm", "show", "bulk"))["copies"]["in_sync"]
    scene.rig.observe("recovered", f"the resync {'still ran' if is_running else 'had ended'} by then", ok=is_running)
    await scene.plasma("vm delete bulk --force --purge --yes")
    await scene.plasma("pool resync-rate --reset")


@contextlib.asynccontextmanager
async def _slow_drive(scene: _Scene) -> AsyncIterator[_Fault]:
    await scene.plasma(f"vm set {_VM} --replicas 2 --yes")  # The replica needs a machine to move to.
    await scene.until_replicas(2)
    server = next(each for each in await scene.replicas() if not each.startswith(_HOST))

    async def begin() -> None:
        scene.drives.limit(server.partition("-")[0], bytes_per_s=_DRIVE_BYTES_PER_S, writes_per_s=_SLOW_WRITES_PER_S)

    yield "slow-drive", server, begin
    replicas = await scene.replicas()
    text = f"{_VM} then had its replicas on {', '.join(replicas)}"
    scene.rig.observe("recovered", text, ok=len(replicas) == 2 and server not in replicas)


FAULTS: Final[dict[str, Callable[[_Scene], AbstractAsyncContextManager[_Fault]]]] = {
    "own-limit": _own_limit,
    "cpu-hog": _cpu_hog,
    "neighbour-writes": _neighbour_writes,
    "resync": _resync,
    "slow-drive": _slow_drive,
}


async def drive_why_slow(rig: ClusterRig, drives: ThrottledDrives) -> None:
    image = await asyncio.to_thread(linux.ensure_image, recipe=LOAD_GUEST)
    scene = _Scene(rig, drives)
    await rig.start_cluster()
    await rig.plasma(_HOST, "image", "import", image, "--as", "load", "--no-cloud-init")
    # With a replica on every machine, it shares a drive with any neighbour.
    await scene.create(_VM, f"--replicas 3 --hosts {_HOST}", b"COMMIT")
    await scene.until_replicas(3)
    scene.limit_drives()
    rig.progress.doing = "watching the undisturbed guest"
    rate = await scene.commit_rate(_PERIOD_S + 2 * _SETTLE_S)
    answer = await scene.diagnosis()
    text = f"at {rate:.0f} commits/s: {answer['says']} {' '.join(each['says'] for each in answer['causes'])}"
    rig.observe("undisturbed", text, ok=rate > 0 and answer["outcome"] == "not-slow" and not answer["causes"])
    for name in (each for each in FAULTS if each in rig.plan.options[ONLY].split(",")):
        rig.progress.doing = f"slowing the guest: {name}"
        async with FAULTS[name](scene) as fault:
            await _trial(scene, name, fault)


async def _trial(scene: _Scene, name: str, fault: _Fault) -> None:
    rig, (kind, culprit, begin) = scene.rig, fault
    await asyncio.sleep(_SETTLE_S)
    usual = await scene.commit_rate()
    rig.record_fault(name, _HOST)
    await begin()
    await asyncio.sleep(_SETTLE_S)
    slowed = await scene.commit_rate(_PERIOD_S)
    text = f"{name}: from {usual:.0f} to {slowed:.0f} commits/s"
    rig.record_proof(name, slowed < RECOVERED * usual, text)
    rig.observe("slowed", text, ok=slowed < RECOVERED * usual)

    answer = await scene.diagnosis()
    cause = next(iter(answer["causes"]), {"kind": "", "culprit": "", "command": "", "says": answer["says"]})
    rig.observe("cause-named", f"{name}: {cause['says']}", ok=(cause["kind"], cause["culprit"]) == (kind, culprit))
    if cause["command"]:
        await scene.plasma(cause["command"].removeprefix("plasma "))
    await asyncio.sleep(_SETTLE_S)
    for _ in range(_RECOVERY_PERIODS):  # The drive must first write what the culprit has left in the page cache.
        if (rate := await scene.commit_rate()) >= RECOVERED * usual:
            break
    text = f"{name}: {rate:.0f} of {usual:.0f} commits/s after `{cause['command']}`"
    rig.observe("recovered", text, ok=bool(cause["command"]) and rate >= RECOVERED * usual > 0)
