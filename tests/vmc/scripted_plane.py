"""Hosts and a pool that do on a real store what the real ones do, without QEMU: the controller's other half."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from types import TracebackType
from typing import Self

import msgspec

from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.client.types import KeyValue
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.sim.vms.cluster import PLAIN_SETTINGS
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader, Vm
from plasmacloud.vmc.model.records import (
    Departure,
    HostLease,
    HostRecord,
    Owner,
    Phase,
    Report,
    RunState,
    encode_record,
)
from plasmacloud.vmc.model.storage_records import Export, PoolRecord
from plasmacloud.vmc.service.vms import PREFIXES, read_inventory
from support.wait import DEADLINE_S, wait_until_async

POOL_ADDRESS = "127.0.0.1:10809"
FEATURES: tuple[str, ...] = ()
LEASE_S = 120
"""This lease never expires by accident. `ScriptedPlane.power_off` revokes it, but lets a shorter one expire."""


class ScriptedPlane:
    """``async with``: a pool and some hosts serve what the controller decides. `power_off` takes a host away."""

    def __init__(self, client: Client, hosts: int = 3, *, alike: bool = False, lease_s: int = LEASE_S) -> None:
        self.client = client
        self.lease_s = lease_s
        self.alike = alike  # VMs can move between the hosts while they run
        self.names = [f"h{number}" for number in range(1, hosts + 1)]
        self.lives: dict[str, int] = {}
        self.obstinate: set[str] = set()  # VMs whose guests take long to shut down
        self._hosts: dict[str, asyncio.Task[None]] = {}
        self._leases: dict[str, int] = {}
        self._pool: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self.client.txn(Txn().then(*(put(key, value) for key, value in PLAIN_SETTINGS.items())))
        record = PoolRecord(name="default", address=POOL_ADDRESS, images=("ticker",))
        await self.client.put(records.POOLS + "default", encode_record(record))
        for name in self.names:
            await self.power_on(name)
        await self.resume_pool()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        tasks = [*self._hosts.values(), *([self._pool] if self._pool else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.client.delete(records.PREFIX, prefix=True)

    async def pause_pool(self) -> None:
        """Stop exporting disks, so that each new generation stays in the fencing phase until `resume_pool`."""
        assert self._pool is not None
        self._pool.cancel()
        await asyncio.gather(self._pool, return_exceptions=True)

    async def resume_pool(self) -> None:
        self._pool = asyncio.create_task(self._follow(self._serve))

    async def finish_shutdowns(self) -> None:
        """Let the guests in `obstinate` power off."""
        self.obstinate.clear()
        (pool,) = await self.client.get(records.POOLS + "default")
        await self.client.put(pool.key, pool.value)  # The hosts look at their guests only after a change.

    async def power_on(self, name: str) -> None:
        """Returns when the host is ready."""
        self.lives[name] = self.lives.get(name, 0) + 1
        ready = asyncio.Event()
        self._hosts[name] = asyncio.create_task(self._host(name, str(self.lives[name]), ready))
        async with asyncio.timeout(DEADLINE_S):
            await ready.wait()

    async def power_off(self, name: str) -> None:
        """Stop the host, which then loses its lease."""
        task = self._hosts.pop(name)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if self.lease_s == LEASE_S:
            await self.client.lease_revoke(self._leases[name])

    async def until(self, condition: Callable[[Inventory], bool]) -> Inventory:
        """Wait until the inventory meets the condition, and return it."""

        async def matching_inventory() -> Inventory | None:
            inventory = await read_inventory(self.client)
            return inventory if condition(inventory) else None

        return await wait_until_async(matching_inventory)

    async def _follow(self, serve: Callable[[Vm, KeyValue], Txn | None]) -> None:
        """Look at every VM after each change."""
        reader = InventoryReader()
        async with self.client.mirror(PREFIXES) as mirror:
            while True:
                revision, view = mirror.revision, mirror.view
                for vm in reader.read(view).vms.values():
                    if vm.owner is not None and (txn := serve(vm, view[records.OWNERS + vm.name])) is not None:
                        await self.client.txn(txn)
                await mirror.changed(revision)

    def _serve(self, vm: Vm, key: KeyValue) -> Txn | None:
        """Act as the pool, which exports the disk for the owner's generation only."""
        owner = vm.owner
        assert owner is not None
        gone = vm.spec is not None and vm.spec.deleted and owner.phase is Phase.STOPPED
        done = vm.current_export is not None and vm.current_export.disk_removed == gone
        if owner.generation == 0 or done:
            return None
        before = vm.export.name if vm.export is not None else ""
        now = time.time_ns()
        export = Export(
            uuid=owner.uuid,
            generation=owner.generation,
            name="" if gone else records.export_name(vm.name, owner.uuid, owner.generation),
            address=POOL_ADDRESS,
            closed=(before,) if before else (),
            closed_ns=now,
            opened_ns=now,
            disk_removed=gone,
        )
        return _if_same(key, records.EXPORTS + vm.name, encode_record(export))

    async def _host(self, name: str, life: str, ready: asyncio.Event) -> None:
        granted = await self.client.lease_grant(self.lease_s)
        self._leases[name] = granted.id
        qemu = "7.2" if self.alike else f"7.{int(name[1:]) + 1}"
        record = HostRecord(
            name=name,
            incarnation=life,
            boot_id="b",
            accelerator="tcg",
            qemu=qemu,
            cpus=4,
            memory_mib=1024,
            features=FEATURES,
        )
        await self.client.put(report_key(name, HEARTBEAT_SOURCE), encode_report(()), lease=granted.id)
        await self.client.put(records.HOSTS + name, encode_record(record))
        lease = encode_record(HostLease(incarnation=life, since_ns=time.time_ns()))
        await self.client.put(records.ALIVE + name, lease, lease=granted.id)
        ready.set()

        async def renew() -> None:
            while True:
                await asyncio.sleep(min(self.lease_s / 6, 2))
                await self.client.lease_keep_alive(granted.id)

        def serve(vm: Vm, key: KeyValue) -> Txn | None:
            if (departure := _departure(vm, name, life)) is not None:
                return _if_same(key, records.DEPARTURES + vm.name, encode_record(departure))
            report = None if _stopping(vm) and vm.name in self.obstinate else _report(vm, name, life)
            return None if report is None else _if_same(key, records.REPORTS + vm.name, encode_record(report))

        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(renew(), self._follow(serve))


def _stopping(vm: Vm) -> bool:
    return vm.owner is not None and vm.owner.phase is Phase.STOPPING


def _departure(vm: Vm, host: str, life: str) -> Departure | None:
    """Report a requested migration as complete immediately."""
    owner = vm.owner
    if owner is None or owner.phase is not Phase.MIGRATING or (owner.host, owner.incarnation) != (host, life):
        return None
    said = vm.departure
    if said is not None and (said.uuid, said.generation) == (owner.uuid, owner.next_generation):
        return None
    now = time.time_ns()
    return Departure(uuid=owner.uuid, generation=owner.next_generation, host=host, complete=True, stopped_ns=now)


def _report(vm: Vm, host: str, life: str) -> Report | None:
    """Return the host's next report about a VM, or None if nothing changes."""
    owner: Owner | None = vm.owner
    if owner is None or (owner.host, owner.incarnation) != (host, life):
        return None
    told = vm.current_report
    now = time.time_ns()
    if owner.phase is Phase.STARTING and told is None:
        state, status = RunState.RUNNING, ""
    elif owner.phase is Phase.RUNNING and told is not None and (state := _as_wanted(vm)) is not told.state:
        return msgspec.structs.replace(told, state=state)
    elif owner.phase is Phase.STOPPING and (told is None or told.state is not RunState.ENDED):
        state, status = RunState.ENDED, "powered off"
    else:
        return None
    return Report(
        uuid=owner.uuid,
        generation=owner.generation,
        host=host,
        state=state,
        pid=1,
        started_ns=now,
        running_ns=now,
        status=status,
        clean=bool(status),
    )


def _as_wanted(vm: Vm) -> RunState:
    return RunState.PAUSED if vm.spec is not None and vm.spec.paused else RunState.RUNNING


def _if_same(owner: KeyValue, key: str, value: bytes) -> Txn:
    """Return a write that succeeds only if the owner record is unchanged."""
    return Txn().when(mod_revision(owner.key) == owner.mod_revision).then(put(key, value))
