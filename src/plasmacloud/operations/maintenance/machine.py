"""This machine as upgrades and drills see it: whether the cluster can do without it, and whether it is healthy."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from typing import Final

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError, LockHeld
from plasmacloud.client.key_queue import Turn
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.records import MAINTENANCE
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state, running_supervisor
from plasmacloud.cluster.supervisor.releases import release_in_force
from plasmacloud.operations.health.maintenance_gate import binding_risks, why_not_now
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.snapshot_watcher import SnapshotWatcher
from plasmacloud.operations.health.verdict import unsafe_data
from plasmacloud.vmc.controller.migration import MigrationWatch
from plasmacloud.vmc.model.records import HAS_GUEST
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.machine_loss import Kind

LAPSE_S: Final = 30.0
"""How long a problem may be the passing effect of a stall, after which servers renew their lapsed leases."""
_LOOK_S: Final = 0.1
_STALE_S: Final = 10.0
_LOCK_S: Final = 30
_GATHER_S: Final = 120.0
_QUEUE_POLL_S: Final = 0.5


class NotNow(PlasmaError):
    """A precondition of the upgrade or drill is not met. Nothing was changed."""

    exit_code = ExitCode.NOT_EXECUTED


class ResyncWatch:
    """Tells whether any resync has got further than before. One that keeps starting over does not count."""

    def __init__(self) -> None:
        self._furthest: dict[tuple[str, str], int] = {}

    def has_advanced(self, servers: Iterable[DiskServer]) -> bool:
        now = {(disk, each.to): each.done_bytes for server in servers for disk, each in server.resyncs.items()}
        further = {key: done for key, done in now.items() if done > self._furthest.get(key, 0)}
        self._furthest |= further
        return bool(further)


class Site:
    """The local machine and its view of the cluster. ``say`` receives progress messages."""

    def __init__(
        self, machine: MachineConfig, client: Client, cloud: SnapshotWatcher, say: Callable[[str], None]
    ) -> None:
        self.name = machine.name
        self.run_dir = machine.run_dir
        self.client = client
        self.cloud = cloud
        self.say = say

    def state(self) -> MachineState | None:
        """Return the supervisor's state, or None if no supervisor is running."""
        return read_state(self.run_dir) if running_supervisor(self.run_dir) else None

    def guests(self) -> list[str]:
        """Return the names of the VMs running on this machine."""
        vms = self.cloud.current().inventory.vms.values()
        return sorted(vm.name for vm in vms if vm.owner and vm.owner.host == self.name and vm.owner.phase in HAS_GUEST)

    def why_unhealthy(self) -> str:
        """Return why the machine is unhealthy, or "".

        It is healthy if its roles are ready on the active release, and the store and all disks have all their replicas.
        """
        state = self.state()
        if state is None:
            return "`plasma server` is not running on this machine"
        if state.release != release_in_force(self.run_dir):
            return "its roles have not restarted on the active release"
        return state.problems[0] if state.problems else self.why_degraded()

    def why_degraded(self) -> str:
        """Return why the store or some data lacks a replica, or "". This ignores the readiness of the local roles."""
        if (state := self.state()) is None:
            return "`plasma server` is not running on this machine"
        if self.cloud.age_s > _STALE_S:
            return "the store does not answer"
        now = self.cloud.current()
        if any(role.name == "host" for role in state.roles) and self.name not in now.inventory.hosts:
            return "its VM host is not registered under the machine's name"
        return _missing_copy(now, self.name) or next((why for _, why in unsafe_data(now)), "")

    def why_needed(self) -> str:
        """Return why the machine cannot be taken down now, or "" if it is healthy and the cluster can do without it."""
        host = self.cloud.current().inventory.hosts.get(self.name)
        emptied = host is not None and host.closed and not self.guests()  # its capacity is already excluded
        return self.why_unhealthy() or ("" if emptied else why_not_now(self.cloud.current(), self.name))

    async def outwait(self, why_not: Callable[[], str]) -> str:
        """Return the problem of ``why_not`` if it outlasts a lapse of leases and the resyncs that follow, or ""."""
        return await self.wait(why_not, LAPSE_S, while_resyncing=True)

    async def wait(
        self,
        why_not: Callable[[], str],
        within_s: float,
        steady_s: float = 0.0,
        *,
        while_resyncing: bool = False,
        while_migrating: bool = False,
        every_s: float = _LOOK_S,
    ) -> str:
        """Wait until ``why_not`` has reported no problem for ``steady_s``. After ``within_s``, return its problem.

        With ``while_resyncing``, the time counts from the last progress of a resync, whose length depends on the data.
        ``while_migrating`` does the same for live migrations.
        """
        good_since_s = time.monotonic()
        deadline_s, resyncs, migrations = good_since_s + within_s, ResyncWatch(), MigrationWatch()
        while True:
            began_s = time.monotonic()
            problem, now_s = why_not(), time.monotonic()
            if while_resyncing and problem and resyncs.has_advanced(self.cloud.current().disks.servers.values()):
                deadline_s = now_s + within_s
            if while_migrating and migrations.has_advanced(self.cloud.current().inventory):
                deadline_s = now_s + within_s
            if problem:
                good_since_s = now_s
            if now_s >= (deadline_s if problem else good_since_s + steady_s):
                return problem
            await asyncio.sleep(max(every_s, now_s - began_s))  # A slow check gets at most half a core.

    @contextlib.asynccontextmanager
    async def turn(self, what: str, wait_s: float, *, ttl_s: int = _LOCK_S) -> AsyncIterator[Turn]:
        """Hold the cluster-wide maintenance lock, so that no other machine is taken down. Raises `NotNow`."""
        lock = self.client.lock(MAINTENANCE, ttl_s=ttl_s, value=f"the {what} of {self.name}", timeout=wait_s)
        holder = await lock.holder()
        other = holder.value.decode(errors="replace") if holder is not None else "another upgrade or drill"
        if holder is not None and wait_s:
            self.say(f"waiting for {other}")
        try:
            async with lock as turn:
                yield turn
        except LockHeld:
            raise NotNow(f"{other} is in progress", hint="retry when it has finished") from None

    @contextlib.asynccontextmanager
    async def shared_turn(self, wave: Collection[str]) -> AsyncIterator[Turn]:
        """Hold the maintenance lock together with the other machines of a wave. Raises `NotNow` and `ClientError`.

        Each machine has its own key in the lock's queue, so the lock is held until the last one has finished. The turn
        begins when the wave's keys are the oldest, so no machine starts alone or beside other maintenance.
        """
        value = f"the upgrade of {', '.join(sorted(wave))}".encode()
        async with self.client.lease(_LOCK_S) as lease:
            key = f"{MAINTENANCE}/{lease.id:x}".encode()
            await self.client.put(key, value, lease=lease.id)
            async for _ in Polling(_GATHER_S, _QUEUE_POLL_S):
                with contextlib.suppress(ClientError):
                    queue = await self.client.get(f"{MAINTENANCE}/", prefix=True)
                    oldest = sorted(queue, key=lambda kv: kv.create_revision)[: len(wave)]
                    tokens = {kv.key: kv.create_revision for kv in oldest if kv.value == value}
                    if key in tokens and len(tokens) == len(wave):
                        break
            else:
                raise NotNow("other maintenance is in progress, or a machine of this group has not started")
            yield Turn(lease, key, tokens[key], queue.header.revision)


def _missing_copy(now: Snapshot, machine: str) -> str:
    if now.store is not None and now.store.silent:
        return f"store members are unreachable: {', '.join(now.store.silent)}"
    return next(
        (
            f"{each.machine}: {each.why}"
            for each in binding_risks(now, machine)
            if each.kind in (Kind.DISKS, Kind.STORE)
        ),
        "",
    )
