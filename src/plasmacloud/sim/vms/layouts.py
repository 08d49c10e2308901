"""Runs the real controller with automatic repair through random faults, and checks that its moves cease afterwards."""

import random
from collections import Counter
from typing import Final

from msgspec.structs import replace

from plasmacloud.control.zone_records import ZONES, encode_zone
from plasmacloud.sim.vms.cluster import Cluster
from plasmacloud.vmc.controller.capacity import host_capacities
from plasmacloud.vmc.controller.migration import MIGRATIONS_PER_HOST
from plasmacloud.vmc.controller.placement import fullness
from plasmacloud.vmc.controller.repair.planner import Scope, find_move
from plasmacloud.vmc.controller.repair.scheduler import RETRY_S
from plasmacloud.vmc.controller.repair.starts import FREES_CAPACITY
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, InventoryReader
from plasmacloud.vmc.model.lifecycle import Cause
from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, HOST_STOP_KEY, AutoRepair, HostStop
from plasmacloud.vmc.model.records import Departure, Owner, Phase
from plasmacloud.vmc.service.protection import vms_without_failover

_FAULTS: Final = 12
_CALM_ROUNDS: Final = 10_000
"""Most of these rounds are slices of a search."""
_IDLE_ROUNDS: Final = 5
_REPAIRS: Final = (Cause.REPAIRED.value, Cause.HOST_RETURNED.value)


def score(inventory: Inventory) -> tuple[object, ...]:
    """Rate a whole layout by the planner's goals, without the planner's shortcuts. Lower is better."""
    placed = [(vm.spec, vm.owner) for vm in inventory.vms.values() if vm.spec and vm.owner and vm.owner.host]
    unprotected = {vm for vms in vms_without_failover(inventory).values() for vm in vms}
    members = [(spec.spread_group, owner.host) for spec, owner in placed if spec.spread]
    by_zone = Counter((group, inventory.zones[host]) for group, host in members if host in inventory.zones)
    return (
        sum(not inventory.is_among(owner.host, spec.hosts) for spec, owner in placed),
        sorted((spec.priority for spec, _ in placed if spec.name in unprotected), reverse=True),
        *(sum(count * (count - 1) for count in counts.values()) for counts in (Counter(members), by_zone)),
        sum(not inventory.is_among(owner.host, spec.prefer_hosts) for spec, owner in placed),
        sum(bool(owner.returns_to) for _, owner in placed),
        sorted(map(fullness, host_capacities(inventory)), reverse=True),
    )


class LayoutWalk:
    """One random cluster. ``steps`` lists its faults and repairs."""

    def __init__(self, rng: random.Random) -> None:
        self.steps: list[str] = []
        self._rng, self._reader = rng, InventoryReader()
        self._cluster = cluster = Cluster(0, alike=True)
        self._memory_mib = {f"h{number}": rng.choice((1000, 1500)) for number in range(1, rng.randint(3, 5) + 1)}
        cluster.store.put(AUTO_REPAIR_KEY, AutoRepair.FULL.record)
        cluster.store.put(HOST_STOP_KEY, HostStop.MIGRATE.record)
        for host, memory_mib in self._memory_mib.items():
            cluster.boot(host, memory_mib)
            if zone := rng.choice(("", "a", "b")):
                cluster.store.put(ZONES + host, encode_zone(zone))
        for number in range(rng.randint(4, 10)):
            cluster.launch(f"v{number}", memory_mib=rng.choice((100, 200, 500)), **self._rules())
        cluster.settle()

    def run(self) -> str:
        """Return the invariant that was violated, or an empty string."""
        for _ in range(_FAULTS):
            self._inject()
            for _ in range(self._rng.randint(1, 5)):
                if problem := self._round(self._rng.choice((1, 40, 700)), failure_rate=0.2):
                    return problem
        self.steps.append("the faults end")
        for name, host in self._inventory.hosts.items():
            self._cluster.undrain(name)
            if host.stopping or not host.ready:
                self._cluster.boot(name, self._memory_mib[name])
        return self._converge()

    def _converge(self) -> str:
        idle = 0
        for _ in range(_CALM_ROUNDS):
            revision = self._cluster.store.revision
            if problem := self._round(RETRY_S[-1] if idle else 1, failure_rate=0.0):
                return problem
            if self._cluster.store.revision != revision:
                idle = 0
            elif not self._cluster.controller.repairs.is_searching:
                idle += 1
            if idle == _IDLE_ROUNDS:
                move = find_move(self._inventory, Scope())
                return f"{move.vm} stays on {move.source} although {move.why}" if move else ""
        return "the migrations never cease"

    @property
    def _inventory(self) -> Inventory:
        return self._reader.read(self._cluster.store.view)

    def _rules(self) -> dict[str, object]:
        selectors = ((),) * 6 + (("h1", "h2"), ("zone:a", "h3"))
        return {
            "spread": self._rng.choice(("", "db", "web")),
            "priority": self._rng.choice((0, 0, 10)),
            "hosts": self._rng.choice(selectors),
            "prefer_hosts": self._rng.choice(selectors),
        }

    def _inject(self) -> None:
        cluster, inventory = self._cluster, self._inventory
        host, vm = self._rng.choice([*inventory.hosts.values()]), self._rng.choice([*inventory.vms.values()])
        name, record, spec = host.name, host.record, vm.spec
        assert record is not None
        assert spec is not None
        faults = {
            f"{name} dies": lambda: cluster.lose(name),
            f"{name} is drained": lambda: cluster.drain(name),
            f"{name} stops": lambda: cluster.put(records.HOSTS + name, replace(record, stopping=True)),
            f"{vm.name} gets other rules": lambda: cluster.order(vm.name, **self._rules()),
            f"a user migrates {vm.name}": lambda: cluster.order(vm.name, migrations=spec.migrations + 1),
        }
        if host.stopping or not host.ready:
            faults = {f"{name} boots": lambda: cluster.boot(name, self._memory_mib[name])}
        elif host.drained:
            faults = {f"{name} is undrained": lambda: cluster.undrain(name)}
        self.steps.append(self._rng.choice([*faults]))
        faults[self.steps[-1]]()
        if self._rng.random() < 0.1:
            cluster.new_controller()

    def _round(self, after_s: float, failure_rate: float) -> str:
        """Let the controller decide, judge the repairs that it has begun, and let the hosts act."""
        cluster = self._cluster
        cluster.now_s += after_s
        cluster.decide()
        inventory = self._inventory
        if overfull := [it.host for it in host_capacities(inventory) if it.memory_taken_mib > it.memory_mib]:
            return f"the memory of {overfull[0]} is overcommitted"
        owners = {name: vm.owner for name, vm in inventory.vms.items() if vm.owner}
        migrating = {name: owner for name, owner in owners.items() if owner.phase is Phase.MIGRATING}
        cluster.work()
        repairs: list[str] = []
        for name, owner in migrating.items():
            if (move := cluster.moves(name)[-1]).cause not in _REPAIRS:
                continue
            self.steps.append(f"{name} migrates to {move.to_host}: {move.why}")
            repairs += [name] if move.why != FREES_CAPACITY else []
            if self._rng.random() < failure_rate:
                failure = Departure(uuid=owner.uuid, generation=move.generation, host=owner.host, problem="broken off")
                cluster.put(records.DEPARTURES + name, failure)
        return self._judge(inventory, migrating, repairs) if repairs else ""

    def _judge(self, inventory: Inventory, migrating: dict[str, Owner], repairs: list[str]) -> str:
        """Return what is wrong with the repairs that run together, or an empty string."""
        names = ", ".join(migrating)
        if len(migrating) > len(repairs):
            return f"a repair has begun beside another kind of migration: {names}"
        ends = Counter(end for owner in migrating.values() for end in enumerate((owner.host, owner.next_host)))
        if max(ends.values()) > MIGRATIONS_PER_HOST:
            return f"moving {names} exceeds the limit of a host"
        before = after = inventory
        for name, owner in migrating.items():
            before, after = _ended(before, name, owner.host), _ended(after, name, owner.next_host)
        for later in self._cluster.controller.repairs.pending[1:]:
            after = _ended(after, *later)
        is_quiet = not any(vm.owner and vm.owner.phase is Phase.STOPPING for vm in inventory.vms.values())
        return f"moving {names} does not improve the layout" if is_quiet and not score(after) < score(before) else ""


def _ended(inventory: Inventory, name: str, host: str) -> Inventory:
    """Return the VMs of the ready hosts, after the migration of one has ended on this host."""
    vm, lease = inventory.vms[name], inventory.hosts[host].lease
    assert vm.owner is not None
    assert lease is not None
    home = "" if vm.owner.returns_to == host else vm.owner.returns_to
    owner = replace(vm.owner, host=host, incarnation=lease.incarnation, next_host="", returns_to=home)
    ready = {each.name for each in inventory.hosts.values() if each.ready}
    vms = {each.name: each for each in inventory.vms.values() if each.owner and each.owner.host in ready}
    return replace(inventory, vms=vms | {name: replace(vm, owner=owner)})
