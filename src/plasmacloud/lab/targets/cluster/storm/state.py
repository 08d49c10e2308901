"""The state of one round: the cluster under test, the model of its contents, and the faults in progress."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from plasmacloud.guests.scribe import BOOT_SECTOR
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.targets.cluster.storm.api import Api, Unavailable
from plasmacloud.lab.targets.cluster.storm.consoles import Consoles
from plasmacloud.lab.targets.cluster.storm.deployment import Deployment, Equipment
from plasmacloud.lab.targets.cluster.storm.inventory import read_replicas
from plasmacloud.lab.targets.cluster.storm.journal import Journal
from plasmacloud.lab.targets.cluster.storm.model.causes import Causes
from plasmacloud.lab.targets.cluster.storm.model.disks import Capture, Disk, Sizes
from plasmacloud.lab.targets.cluster.storm.model.facts import Facts, Value
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.sandbox.cloud.local_cloud import CommandResult

T = TypeVar("T")
_POLL_S: Final = 0.3
_SLOWEST_POLL_S: Final = 2.0
_USUAL_LOAD_PER_CORE, _MOST_SLOWDOWN = 4, 8


def _slowdown() -> float:
    """Return the factor by which an overloaded computer stretches the deadlines."""
    load_per_core = os.getloadavg()[0] / len(os.sched_getaffinity(0))
    return min(max(1, load_per_core / _USUAL_LOAD_PER_CORE), _MOST_SLOWDOWN)


class RoundFailed(Exception):
    """A finding has left the cluster in a state in which the rest of the round would prove nothing."""


class NotApplicable(Exception):
    """A step cannot continue, for example because the cluster has refused a request. This is not a finding."""


@dataclass
class Backup:
    """A verified backup, with the facts that its VM had."""

    vm: str
    name: str
    capture: Capture
    facts: dict[str, Value]
    sizes: Sizes
    was_restored: bool = False
    is_from_job: bool = False


class AccessKey(NamedTuple):
    user: str
    id: str
    secret: str


@dataclass
class Storm:
    """Everything that the operations, faults and audits of a round share."""

    plan: ScenarioPlan
    deployment: Deployment
    api: Api
    consoles: Consoles
    journal: Journal
    equipment: Equipment = Equipment.NONE
    """The part of the deployment's equipment that the VMs of this round use."""
    facts: Facts = field(default_factory=Facts)
    disks: dict[str, Disk] = field(default_factory=dict)
    """The disks of the existing VMs, by VM name."""
    uuids: set[str] = field(default_factory=set)
    """The UUIDs of all VMs of this round, including deleted ones."""
    following: set[str] = field(default_factory=set)
    """The UUIDs of the VMs whose disks were asked to follow them from host to host."""
    backups: list[Backup] = field(default_factory=list)
    causes: Causes = field(default_factory=Causes)
    faults: list[asyncio.Task[None]] = field(default_factory=list)
    store_backup: dict[str, Value] | None = None
    """The `facts_by_uuid` at the time of the store's latest backup."""
    store_was_restored: bool = False
    is_restoring_store: bool = False
    """Whether the store has gone back to `store_backup`, while `facts` is still from before that."""
    ec2_key: AccessKey | None = None
    boot_sector: bytes = BOOT_SECTOR
    is_switch_rebooting: bool = False
    """Whether the switch is away. That may outlast any deadline, so the time does not count."""
    release_faults: Callable[[], Awaitable[None]] = field(init=False, repr=False)
    """Starts the faults that the schedule has for the current operation. The `Round` sets it."""

    @property
    def is_replicated(self) -> bool:
        return Equipment.SECOND_SITE in self.equipment

    @property
    def deadline_s(self) -> float:
        return self.plan.threshold("heal_max_s")

    def capture(self, vm: str) -> Capture:
        """Judge what a VM's guest has reported, and return the states that its volumes may have now."""
        return self.follow(vm, self.disks[vm])

    def follow(self, vm: str, disk: Disk) -> Capture:
        """Like `capture`, but the VM need not be one of the first site."""
        self.consoles.read()
        self.consoles.read_ceph(disk.uuid)
        guest = self.consoles.guest(disk.uuid)
        reports, guest.unjudged = guest.unjudged, []
        for rule, problem in dict(disk.follow(reports, self.consoles.history)).items():
            self.journal.check(rule, f"{vm}: {problem}")
        for volume in disk.volumes.values():
            self.journal.observations.lost += volume.lost
            volume.lost = 0
        return disk.capture()

    def facts_by_uuid(self, facts: Mapping[str, Value]) -> dict[str, Value]:
        """Return facts with each VM's UUID in place of its name, which may change."""
        renamed = {}
        for key, value in facts.items():
            kind, name, *rest = key.split("/")
            is_known_vm = kind == "vm" and name in self.disks
            renamed["/".join([kind, self.disks[name].uuid if is_known_vm else name, *rest])] = value
        return renamed

    def has_written(self, uuid: str, since_s: float) -> bool:
        return self.consoles.guest(uuid).progress_s > since_s

    def now_s(self) -> float:
        """Return a time for `has_written` that is later than everything that the guests have printed so far."""
        self.consoles.read()
        return time.monotonic()

    async def faults_end(self) -> None:
        """Wait until every fault has run its course."""
        await asyncio.gather(*self.faults)
        self.faults.clear()

    async def persisting(
        self, problem: Callable[[], Awaitable[str]], seconds: float | None = None, *, local: bool = False
    ) -> str:
        """Poll until there is no problem. Return an empty string, or the problem that remains at the deadline.

        The pauses grow to spare the cluster, unless the test is ``local`` and sends no request.
        """
        left_s, pause_s = seconds or self.deadline_s, _POLL_S
        while True:
            is_last, began_s = left_s < 0, time.monotonic()
            try:
                text = await problem()
            except Unavailable as error:
                text = str(error)
            if not text or is_last:
                return text
            await asyncio.sleep(pause_s)
            left_s -= 0 if self.is_switch_rebooting else (time.monotonic() - began_s) / _slowdown()
            pause_s = _POLL_S if local else min(pause_s * 1.3, _SLOWEST_POLL_S)

    async def require(
        self, rule: str, problem: Callable[[], Awaitable[str]], seconds: float | None = None, *, local: bool = False
    ) -> None:
        """Wait until there is no problem, or record a finding and raise `RoundFailed`."""
        self.journal.check(rule, text := await self.persisting(problem, seconds, local=local))
        if text:
            raise RoundFailed

    async def read(self, reader: Callable[[], Awaitable[T]]) -> T:
        """Repeat a read until the cluster answers it. Raises `Unavailable` if it does not, even without faults."""
        results = []

        async def attempt() -> str:
            results.append(await reader())
            return ""

        if await self.persisting(attempt):
            await self.faults_end()
            if problem := await self.persisting(attempt):
                raise Unavailable(problem)
        return results[0]

    async def get(self, path: str, *, role: str = "api", to: str = "") -> Any:
        """`read` a JSON document."""
        return await self.read(lambda: self.api.get(path, role=role, to=to))

    async def plasma(self, *words: str | Path, on: str | None = None) -> CommandResult:
        """Run a command as root, by default on a machine that no fault affects yet."""
        on = on or self.deployment.with_role("host")[0]
        if not self.deployment.machines.running(on):
            await self.faults_end()
        self.journal.observations.commands += 1
        result = await self.deployment.cloud.run(*words, on=on)
        output = f": {' '.join(result.output.split())[-400:]}" if result.status else ""
        self.journal.write(f"    plasma {' '.join(map(str, words))} -> exit {result.status}{output}")
        return result

    async def machine(self, step: Step) -> str:
        """Return the machine that a step names. If no machine has that role for the VM, the variant chooses one."""
        names = self.deployment.names
        if step.machine in names:
            return step.machine
        if disk := self.disks.get(step.vm):
            if step.machine == "host" and (host := self.consoles.guest(disk.uuid).host) in names:
                return host
            if replicas := (await self.read(lambda: read_replicas(self.api))).get(disk.uuid):
                return replicas.machines[-1 if step.machine == "secondary" else 0]
        return step.pick(*names, digit=2)
