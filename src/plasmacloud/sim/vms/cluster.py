"""An in-memory cluster around the real controller: a store, scripted hosts, a pool and a manual clock."""

import math
from typing import Final

import msgspec

from plasmacloud.client.ops import CompareTarget, Delete, Put, Txn
from plasmacloud.client.types import KeyValue
from plasmacloud.control.conditions import encode_report, report_key
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.controller.restart.absences import Observer
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.failover_settings import RESTART_DELAY_KEY, RestartDelay
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE
from plasmacloud.vmc.model.inventory import InventoryReader, Vm
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, HOST_STOP_KEY, AutoRepair, HostStop
from plasmacloud.vmc.model.records import (
    Departure,
    Drain,
    HostLease,
    HostRecord,
    Move,
    Owner,
    Phase,
    Report,
    RunState,
    VmSpec,
)
from plasmacloud.vmc.model.storage_records import Export, PoolRecord

PLAIN_SETTINGS: Final = {
    RESTART_DELAY_KEY: RestartDelay(delay_s=0).record,
    AUTO_REPAIR_KEY: AutoRepair.OFF.record,
    HOST_STOP_KEY: HostStop.SHUTDOWN.record,
}
"""The settings under which the controller neither waits nor migrates by itself, so that each step shows alone."""


class MemoryStore:
    """Keys with their versions, and transactions that compare them."""

    def __init__(self) -> None:
        self.revision = 1
        self.view: dict[str, KeyValue] = {}
        self.transactions = 0

    def put(self, key: str, value: bytes) -> None:
        self.revision += 1
        created = self.view[key].create_revision if key in self.view else self.revision
        self.view[key] = KeyValue(key.encode(), value, created, self.revision, 1, 0)
        self.view = dict(sorted(self.view.items()))

    def delete(self, key: str, range_end: str = "") -> None:
        gone = [each for each in self.view if (key <= each < range_end if range_end else each == key)]
        self.view = {each: kv for each, kv in self.view.items() if each not in gone}
        self.revision += 1

    def commit(self, txn: Txn) -> bool:
        for compare in txn.compares:
            kv = self.view.get(compare.key.decode())
            found = 0 if kv is None else kv.mod_revision
            if compare.target is CompareTarget.CREATE:
                found = 0 if kv is None else kv.create_revision
            if found != compare.operand:
                return False
        for op in txn.success:
            if isinstance(op, Put):
                self.put(op.key.decode(), op.value)
            elif isinstance(op, Delete):
                self.delete(op.key.decode(), op.range_end.decode())
        self.transactions += 1
        return True


class Cluster:
    """Hosts h1, h2, … of 1000 MiB and 4 processors. Nothing happens but in `settle`.

    ``alike``: VMs can move between them while they run; else each has another QEMU.
    """

    def __init__(self, hosts: int = 3, *, pool: bool = True, alike: bool = False) -> None:
        self.alike = alike
        self.store = MemoryStore()
        for key, value in PLAIN_SETTINGS.items():
            self.store.put(key, value)
        self.now_s = 1000.0
        self.here_s = math.inf  # how long the controller's host has been there
        self.controller = self.new_controller()
        self.lives: dict[str, int] = {}
        self.dead: set[str] = set()
        self.pool = pool
        for number in range(1, hosts + 1):
            self.boot(f"h{number}")
        if pool:
            self.open_pool()

    def new_controller(self) -> Controller:
        self.controller = Controller(
            "h1", wall_clock_ns=lambda: int(self.now_s * 1e9), observer=lambda: Observer(self.here_s)
        )
        return self.controller

    def put(self, key: str, record: msgspec.Struct) -> None:
        self.store.put(key, msgspec.json.encode(record))

    # What users do

    def launch(self, name: str, **wishes: object) -> None:
        self.put(records.VMS + name, VmSpec(name=name, uuid=f"uuid-of-{name}", image="ticker", **wishes))  # type: ignore[arg-type]

    def order(self, name: str, **wishes: object) -> None:
        spec = self.vm(name).spec
        assert spec is not None
        self.put(records.VMS + name, msgspec.structs.replace(spec, **wishes))

    # What happens to machines

    def boot(self, host: str, memory_mib: int = 1000) -> None:
        """A host comes, or comes back: its keeper begins a new life."""
        life = str(self.lives.setdefault(host, 0) + 1)
        self.lives[host] += 1
        self.dead.discard(host)
        qemu = "7.2" if self.alike else host
        record = HostRecord(
            name=host,
            incarnation=life,
            boot_id="b",
            accelerator="tcg",
            qemu=qemu,
            cpus=4,
            memory_mib=memory_mib,
        )
        self.store.put(report_key(host, HEARTBEAT_SOURCE), encode_report(()))
        self.put(records.HOSTS + host, record)
        self.lease(host)

    def lease(self, host: str) -> None:
        """The keeper has the lease again, in the same life."""
        self.dead.discard(host)
        self.put(records.ALIVE + host, HostLease(incarnation=str(self.lives[host])))

    def lose(self, *hosts: str) -> None:
        """Their leases run out; they say nothing more."""
        for host in hosts:
            self.dead.add(host)
            self.store.delete(records.ALIVE + host)

    def drain(self, host: str) -> None:
        self.put(records.DRAINS + host, Drain(reason="new memory"))

    def undrain(self, host: str) -> None:
        self.store.delete(records.DRAINS + host)

    def open_pool(self) -> None:
        self.pool = True
        self.put(records.POOLS + "default", PoolRecord(name="default", address="storage:10809"))

    def guest_ends(self, name: str, status: str, *, clean: bool = False, ran: bool = True) -> None:
        owner = self.owner(name)
        said = Report(
            uuid=owner.uuid,
            generation=owner.generation,
            host=owner.host,
            state=RunState.ENDED,
            status=status,
            clean=clean,
            running_ns=1 if ran else 0,
        )
        self.put(records.REPORTS + name, said)

    # Time and what follows

    def decide(self) -> None:
        """The controller looks, and looks again after its own writes, until it has nothing to write."""
        for _ in range(20):
            decision = self.controller.decide(self.store.view, self.now_s)
            for write in decision.writes:
                is_committed = self.store.commit(write.txn)
                assert is_committed, write.why
            if not decision.writes:
                return
        raise AssertionError("the controller never comes to an end")

    def settle(self, after_s: float = 0.0) -> None:
        """Advance the clock, and run all components until nothing changes any more."""
        self.decide()
        self.now_s += after_s
        for _ in range(50):
            before = self.store.revision
            self.decide()
            self.work()
            if self.store.revision == before:
                return
        raise AssertionError("it never comes to an end")

    def work(self) -> None:
        """The pool and the hosts do what there is to do."""
        for vm in InventoryReader().read(self.store.view).vms.values():
            if vm.owner is not None:
                self._serve(vm, vm.owner)
                self._host(vm, vm.owner)

    def _serve(self, vm: Vm, owner: Owner) -> None:
        """Act as the pool: close old exports, open the new one, and remove the disks of deleted VMs."""
        if not self.pool or owner.generation == 0:
            return
        removed = vm.spec is not None and vm.spec.deleted and owner.phase is Phase.STOPPED
        before = vm.export.generation if vm.export and vm.export.uuid == owner.uuid else 0
        if before == owner.generation and not (removed and vm.export and not vm.export.disk_removed):
            return
        said = Export(
            uuid=owner.uuid,
            generation=owner.generation,
            name="" if removed else records.export_name(vm.name, owner.uuid, owner.generation),
            closed=(records.export_name(vm.name, owner.uuid, before),) if before else (),
            disk_removed=removed,
        )
        self.put(records.EXPORTS + vm.name, said)

    def _host(self, vm: Vm, owner: Owner) -> None:
        """The owner's host: starts and ends it, and says so."""
        if owner.host in self.dead or owner.incarnation != str(self.lives.get(owner.host)):
            return
        told = vm.current_report
        if owner.phase is Phase.STARTING and told is None:
            ns = int(self.now_s * 1e9)
            said = Report(
                uuid=owner.uuid,
                generation=owner.generation,
                host=owner.host,
                state=RunState.RUNNING,
                started_ns=ns,
                running_ns=ns,
            )
            self.put(records.REPORTS + vm.name, said)
        elif owner.phase is Phase.MIGRATING and owner.next_host not in self.dead:
            departure = Departure(
                uuid=owner.uuid, generation=owner.next_generation, host=owner.host, complete=True, stopped_ns=1
            )
            if vm.departure != departure:
                self.put(records.DEPARTURES + vm.name, departure)
        elif owner.phase is Phase.STOPPING and (told is None or told.state is not RunState.ENDED):
            self.guest_ends(vm.name, "powered off", clean=True)

    # What there is

    def vm(self, name: str) -> Vm:
        return InventoryReader().read(self.store.view).vms[name]

    def owner(self, name: str) -> Owner:
        owner = self.vm(name).owner
        assert owner is not None
        return owner

    def moves(self, name: str) -> list[Move]:
        return [
            records.decode_record(kv.value, Move)
            for key, kv in self.store.view.items()
            if key.startswith(f"{records.MOVES}{name}/")
        ]
