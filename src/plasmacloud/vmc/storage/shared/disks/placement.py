"""Decides which storage servers hold the replicas of each disk. It does no I/O.

Every server of a pool computes the same answers from the same records. Existing replicas stay where they are, unless
their host is drained, their server has no suitable drive, their VM wants a local disk, they share a machine or
needlessly share a zone, or a rebalance moves them. Safety does not depend on this module: `builtin.decisions` drops a
replica only when its replacement is in sync.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from itertools import groupby, permutations
from typing import Final, NamedTuple

from plasmacloud.base.files.free_space import Fullness
from plasmacloud.base.units import format_size
from plasmacloud.base.zones import shares_zone, spread_gain, spread_over_zones
from plasmacloud.control.zone_records import ZONES
from plasmacloud.vmc.model import replica_status
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import DRAINS, OWNERS, POOLS, REPORTS, VMS, Phase, RunState, VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaMove, ReplicaStatus
from plasmacloud.vmc.model.snapshots import is_snapshot_of, parse_snapshot_image, was_imported_to
from plasmacloud.vmc.model.space_ledger import SpaceLedger
from plasmacloud.vmc.model.storage_records import DEFAULT_OVERCOMMIT, DEFAULT_REPLICAS, MAX_REPLICAS, Copies, DiskServer
from plasmacloud.vmc.model.trash import is_trashed
from plasmacloud.vmc.storage.shared.disks.drive_classes import can_store, class_capacity, is_suitable, offered_classes
from plasmacloud.vmc.storage.shared.disks.partners import PARTNERS, choose_partners

_PRIMARIES_PER_COPY: Final = 8
"""A clone is created on its original's primary, which saves a copy, unless that has this many more primaries."""
PREFIXES: Final = (VMS, OWNERS, REPORTS, DRAINS, POOLS, ZONES, *replica_status.PREFIXES)
"""The key prefixes that a `Placement` reads."""
_IN_TRANSITION: Final = (Phase.FENCING, Phase.STARTING, Phase.MIGRATING, Phase.STOPPING)


def promised_bytes(spec: VmSpec | None, copies: Copies | None) -> int:
    """Return the size to which one replica of a disk may grow. A size that only the image decides is known later."""
    return sum(promised_sizes(spec, copies).values())


def promised_by_class(spec: VmSpec, copies: Copies | None) -> Counter[str]:
    """Return the part of `promised_bytes` that asks for each drive class."""
    by_class = Counter[str]()
    for volume, drive_class in spec.drive_classes.items():
        by_class[drive_class] += promised_sizes(spec, copies)[volume]
    return by_class


def promised_sizes(spec: VmSpec | None, copies: Copies | None) -> dict[str, int]:
    """Return the size to which each volume may grow."""
    sizes = copies.sizes if copies else {}
    if spec is not None:
        asked = {"": spec.disk_bytes, **{it.name: it.size_bytes for it in spec.volumes if not it.deleted}}
        sizes |= {name: max(size, sizes.get(name, 0)) for name, size in asked.items()}
    return sizes


class SettledDisks(NamedTuple):
    """Disks that have all their replicas on the same ``servers``, with their total size."""

    servers: Collection[str]
    disks: int
    size_bytes: int
    by_class: Mapping[str, int]


class Loads:
    """The replicas that each server of a pool has or is about to get."""

    def __init__(self, overcommit: float) -> None:
        self.overcommit = overcommit
        self.promised = Counter[str]()
        self.promised_in_class = Counter[tuple[str, str]]()  # by server and drive class
        self.awaited = Counter[tuple[str, str]]()  # by server and drive class: the data that restores have yet to write
        self.replicas = Counter[str]()
        self.primaries = Counter[str]()
        self.pairs = Counter[tuple[str, str]]()  # the disks that two servers share

    def add(
        self, servers: Collection[str], size_bytes: int, by_class: Mapping[str, int] | None = None, disks: int = 1
    ) -> None:
        """Count disks of this total size whose replicas are on these servers, beginning with the primary."""
        for pair in permutations(servers, 2):
            self.pairs[pair] += disks
        for index, name in enumerate(servers):
            self.promised[name] += size_bytes
            self.replicas[name] += disks
            self.primaries[name] += 0 if index else disks
            for drive_class, class_bytes in (by_class or {}).items():
                self.promised_in_class[name, drive_class] += class_bytes

    def exceeds_limit(self, server: DiskServer, more_bytes: int) -> bool:
        """Return whether the server would be promised more than the overcommit limit allows."""
        return 0 < server.total_bytes * self.overcommit < self.promised[server.name] + more_bytes

    def exceeds_class_limit(self, server: DiskServer, more_by_class: Mapping[str, int]) -> bool:
        """Return whether the server's drives of any of these classes would exceed the overcommit limit."""
        return any(
            0 < class_capacity(server, name) * self.overcommit < self.promised_in_class[server.name, name] + more_bytes
            for name, more_bytes in more_by_class.items()
        )

    def cost(self, server: DiskServer, more_bytes: int, beside: str = "") -> float:
        """Return the sum of three shares: of its space in use, of its limit promised, and of the pool's disks.

        Disks that are also on the server ``beside`` count twice, so that all its partners share in a rebuild.
        """
        disks = self.replicas[server.name] + self.pairs[beside, server.name]
        total = server.total_bytes or server.free_bytes or 1
        promised = (self.promised[server.name] + more_bytes) / (total * self.overcommit)
        return 1 - server.free_bytes / total + promised + disks / (self.primaries.total() + 1)


class Placement:
    """The placement that one snapshot of the records calls for.

    ``settled`` has, by pool, the disks of VMs that the inventory omits.
    """

    def __init__(
        self, inventory: Inventory, places: ReplicaStatus, settled: Mapping[str, Iterable[SettledDisks]] | None = None
    ) -> None:
        self._settled = settled or {}
        self.inventory = inventory
        self.places = places
        self.machines = places.machines()
        self._closed = {name for name, host in inventory.hosts.items() if host.closed}
        self._drained = {name for name, host in inventory.hosts.items() if host.drain is not None and host.drain.disks}
        self._space = SpaceLedger(places.servers)  # `_pool` adds the replicas that are about to be built.
        self._space_above_reserve = SpaceLedger(places.servers, Fullness.FULL, 2)
        self._partners: dict[str, dict[str, set[str]]] = {}  # by pool and machine
        self._pools: dict[str, tuple[dict[str, DiskServer], Loads, dict[str, tuple[str, ...]]]] = {}

    def wanted(self, vm_name: str) -> int:
        """Return the number of replicas that a VM's disk should have."""
        vm = self.inventory.vms.get(vm_name)
        if vm is None or vm.spec is None:
            return DEFAULT_REPLICAS
        if pool := self.inventory.pools.get(vm.spec.pool):
            return min(vm.spec.replicas or pool.replicas, MAX_REPLICAS)
        copies = self.copies_of(vm_name)  # The pool's record is between two holders: keep what the disk has.
        return min(vm.spec.replicas or (len(_holders(copies)) if copies else DEFAULT_REPLICAS), MAX_REPLICAS)

    def order(self, vm_name: str) -> tuple[str, ...]:
        """Return the live servers that should or may hold a VM's disk, best first.

        The first `wanted` servers should hold it, and the first is its primary. No two are on one machine, except that
        a replica which already shares a machine is listed last.
        """
        vm = self.inventory.vms.get(vm_name)
        if vm is None or vm.spec is None:
            return ()
        servers, loads, orders = self._pool(vm.spec.pool)
        if vm_name not in orders:
            orders[vm_name] = self._order(vm, servers, loads)
        return orders[vm_name]

    def is_misplaced(self, copies: Copies) -> bool:
        """Return whether a replica should move or be dropped now. It stays while its VM is in transition."""
        vm = self.inventory.vms.get(copies.vm)
        if vm is None or vm.spec is None or vm.owner is None or vm.spec.uuid != copies.uuid or vm.spec.deleted:
            return False
        ordered = vm.owner.phase is Phase.RUNNING and vm.spec.migrations != vm.owner.migrations
        if vm.owner.phase in _IN_TRANSITION or vm.owner.host in self._closed or ordered:
            return False
        held = [name for name in _holders(copies) if name in self.places.servers]
        if copies.server not in held or copies.backend or copies.awaited or copies.diverged:
            return False
        wanted = self.wanted(vm.name)
        special = self._drained or vm.spec.local_disk or copies.pool in self.places.rebalances
        special = special or shares_zone(map(self.zone_of, held))
        special = special or not all(self.suits(self.places.servers[name], vm.spec) for name in held)
        if not special and len({self.machines[name] for name in held}) == len(held) <= wanted:
            return False
        best = self.order(vm.name)[:wanted]
        return bool(best) and (best[0] != copies.server or not set(held) <= set(best))

    def is_still(self, name: str) -> bool:
        """Return whether a VM has no I/O in flight. Such I/O would wait seconds for the old primary."""
        vm = self.inventory.vms.get(name)
        report = vm.current_report if vm is not None and vm.owner is not None and vm.owner.host else None
        return report is None or report.state is not RunState.RUNNING

    def is_short(self, copies: Copies) -> bool:
        """Return whether the disk lacks a replica that a live server could hold."""
        possible = min(self.wanted(copies.vm), len(self.order(copies.vm)))
        return copies.server in self.places.servers and len(copies.complete) < possible

    def is_degraded(self, copies: Copies) -> bool:
        """Return whether the disk lacks a replica that it should have. A pool's only server cannot be expected to."""
        if copies.backend:
            return not self.places.sources(copies)
        if copies.server not in self.places.servers or copies.diverged or copies.awaited:
            return True
        vm = self.inventory.vms.get(copies.vm)
        expected = len(self.places.active(copies.pool)) > 1 or bool(vm and vm.spec and vm.spec.replicas)
        machines = {self.machines[server.name] for server in self.places.sources(copies)}
        return expected and len(machines) < self.wanted(copies.vm)

    def free_bytes(self, pool: str) -> int:
        """Return how much more data fits in the pool, with each byte stored on the pool's number of replicas."""
        record, by_machine = self.inventory.pools.get(pool), Counter[str]()
        for name, server in self.places.active(pool).items():
            by_machine[self.machines[name]] += 0 if server.full or server.problem else server.free_bytes
        if record is None or not by_machine or any(it.backend for it in self.places.active(pool).values()):
            return record.free_bytes if record else 0
        free, replicas = sorted(by_machine.values(), reverse=True), min(record.replicas, len(by_machine))
        return min(sum(free[skipped:]) // (replicas - skipped) for skipped in range(replicas))

    def state_of(self, server: DiskServer) -> str:
        """Describe a server's state in a few words."""
        if server.name in self.places.offline:
            return "offline"
        if self._is_unreachable(server):
            return "unreachable"
        if server.problem:
            return f"failing: {server.problem}"
        if server.stands_in_for:
            return "standby"
        if server.full or self.is_drained(server.name):
            return "full" if server.full else "drained"
        return "nearly full" if any(usage.level for usage in server.file_systems) else "ok"

    def _is_unreachable(self, server: DiskServer) -> bool:
        """Return whether the hosts have noticed the loss of a server whose lease has not expired yet."""
        hosts, own = self.inventory.hosts.values(), self.inventory.hosts.get(server.host)
        reached = {host.record.reaches.get(server.address) for host in hosts if host.record and host.ready}
        return True not in reached and (False in reached or bool(own and own.lease is None and not own.closed))

    def lack_of_room(self, copies: Copies) -> str:
        """Return why a disk gets no further replica if the reason is space, and otherwise an empty string."""
        vm, taken = self.inventory.vms.get(copies.vm), set(map(self.machines.get, copies.complete))
        others = [
            server
            for name, server in self.places.active(copies.pool).items()
            if vm and vm.spec and self.suits(server, vm.spec)
            if not (server.problem or server.backend or self.is_drained(name) or self.machines[name] in taken)
            if name not in copies.diverged
        ]
        if not others or any(server.name in self.order(copies.vm) for server in others):
            return ""
        size = f" ({format_size(size_bytes)})" if (size_bytes := self._space.size(copies)) else ""
        return f"no other storage server has room for the disk of {copies.vm}{size}"

    def uncopied_snapshots(self, host: str) -> list[str]:
        """Return the VMs whose snapshots have yet to be copied from a drained host."""
        servers = (it for name, it in self.places.servers.items() if self.machines[name] == host)
        disks = {disk for server in servers if self.is_drained(server.name) for disk in server.uncopied_snapshots}
        return sorted(self.places.copies[disk].vm for disk in disks & self.places.copies.keys())

    def snapshot_obstacle(self, vm_name: str) -> str:
        """Return why a VM's snapshots may not fit on one of its replicas, or an empty string."""
        if (copies := self.copies_of(vm_name)) is None:
            return ""
        held = {
            name: sum(usage.snapshots.get(copies.disk, 0) for usage in server.file_systems)
            for name, server in self.places.servers.items()
            if server.file_systems
        }
        short = [it for it in copies.complete if it in held and held[it] + self._space.room(it) < max(held.values())]
        return f"{', '.join(short)} may lack the room for the snapshots of {vm_name}" if short else ""

    def on_host(self, host: str) -> Mapping[str, Copies]:
        """Return the disks that have a replica on this host."""
        here = {
            name for name, machine in self.machines.items() if machine == host and not self.places.servers[name].backend
        }
        return {disk: copies for disk, copies in self.places.copies.items() if here.intersection(_holders(copies))}

    def left_by_drain(self, host: str) -> list[Copies]:
        """Return the disks that still have a replica on a host from which they should move."""
        return list(self.on_host(host).values()) if host in self._drained else []

    def copies_of(self, vm_name: str) -> Copies | None:
        """Return the replicas of a VM's disk, or None if the disk has not been created."""
        vm = self.inventory.vms.get(vm_name)
        return self.places.copies.get(vm.spec.disk) if vm and vm.spec else None

    def loads(self, pool: str) -> Loads:
        """Return the load of the pool's servers once all missing replicas have been created."""
        return self._pool(pool)[1]

    def accepts(self, server: DiskServer, spec: VmSpec) -> bool:
        """Return whether a server can take a new replica of a VM's disk."""
        if server.problem or (server.full and not self._can_catch_up(server, spec)):
            return False
        if can_store(server, self._classes(spec)):
            return True
        copies = self.places.copies.get(spec.disk)  # A replica on the wrong class may still be brought up to date.
        if copies is None or server.name not in copies.holders or any(it.problem for it in server.drives):
            return False
        return self._can_catch_up(server, spec) or not any(it.full for it in server.drives)

    def _can_catch_up(self, server: DiskServer, spec: VmSpec) -> bool:
        """Return whether an outdated replica has the space for its resync, which may use more than a new replica."""
        copies, space = self.places.copies.get(spec.disk), self._space_above_reserve
        if copies is None or server.name not in copies.holders or not space.held(server.name, copies):
            return False
        return space.room(server.name) > 0 and space.fits(server.name, copies, promised_by_class(spec, copies))

    def _has_room(self, server: DiskServer, spec: VmSpec) -> bool:
        copies = self.places.copies.get(spec.disk)
        if copies is None or server.name == copies.joining or self._can_catch_up(server, spec):
            return True
        return self._space.fits(server.name, copies, promised_by_class(spec, copies))

    def suits(self, server: DiskServer, spec: VmSpec) -> bool:
        """Return whether a server has the drives to keep a replica of a VM's disk."""
        return is_suitable(server, spec.disk, self._classes(spec))

    def _classes(self, spec: VmSpec) -> set[str]:
        """Return the classes that a disk needs. One that its pool lacks, as at a second site, is ignored."""
        classes = set(spec.drive_classes.values())
        return classes and classes & offered_classes(self.places.active(spec.pool).values())

    def is_drained(self, server: str) -> bool:
        """Return whether the disks are being moved off a server's machine."""
        return self.machines[server] in self._drained

    def zone_of(self, server: str) -> str:
        """Return the zone of a live server's machine, or an empty string."""
        return self.inventory.zones.get(self.machines.get(server, ""), "")

    def keeps_spread(self, copies: Copies, source: str, target: str) -> bool:
        """Return whether a disk is at least as well spread across zones after one replica has moved."""
        staying = (self.zone_of(name) for name in copies.complete if name not in (source, target))
        return spread_gain(self.zone_of(source), self.zone_of(target), staying) >= 0

    def are_partners(self, server: str, other: str) -> bool:
        """Return whether two live servers of a pool should share disks. In a small pool, all should."""
        pool, machines = self.places.servers[server].pool, self.machines
        if pool not in self._partners:
            zones = {machines[it]: self.zone_of(it) for it in self.places.active(pool) if not self.is_drained(it)}
            links = (
                (machines.get(copies.server, ""), machines.get(name, ""))
                for copies in self.places.of(pool).values()
                for name in _holders(copies)[1:]
            )
            self._partners[pool] = choose_partners(zones, links) if len(zones) > PARTNERS + 1 else {}
        partners = self._partners[pool].get(machines[server])
        return partners is None or machines[other] in partners

    def pending_moves(self, pool: str) -> dict[str, ReplicaMove]:
        """Return the moves of the pool's rebalance that are unfinished and still possible, by disk name."""
        plan, moves = self.places.rebalances.get(pool), {}
        for disk in plan.moves if plan else ():
            if (copies := self.places.copies.get(disk)) and (move := self._move_of(copies)):
                moves[disk] = move
        return moves

    def _move_of(self, copies: Copies) -> ReplicaMove | None:
        plan, vm = self.places.rebalances.get(copies.pool), self.inventory.vms.get(copies.vm)
        move = plan.moves.get(copies.disk) if plan else None
        if move is None or vm is None or vm.spec is None or move.source not in copies.complete:
            return None
        target, local = self.places.servers.get(move.target), vm.owner.host if vm.owner and vm.spec.local_disk else None
        if target is None or self.is_drained(target.name) or self.machines.get(move.source) == local:
            return None
        staying = [name for name in copies.complete if name not in (move.source, move.target)]
        if len(staying) >= self.wanted(copies.vm) or self.machines[target.name] in map(self.machines.get, staying):
            return None
        if not self.keeps_spread(copies, move.source, move.target):
            return None
        if move.target in copies.complete:  # Unless this is a surplus replica, a repair has put it there.
            return move if len(copies.complete) > self.wanted(copies.vm) else None
        is_possible = self.accepts(target, vm.spec) and self.suits(target, vm.spec) and self._has_room(target, vm.spec)
        return move if is_possible else None

    def _pool(self, pool: str) -> tuple[dict[str, DiskServer], Loads, dict[str, tuple[str, ...]]]:
        """Place the pool's missing replicas one after the other, so that disks created together are spread out."""
        if pool in self._pools:
            return self._pools[pool]
        record, servers = self.inventory.pools.get(pool), self.places.active(pool)
        loads, orders, lacking = Loads(record.overcommit if record else DEFAULT_OVERCOMMIT), {}, []
        for each in self._settled.get(pool, ()):
            loads.add(each.servers, each.size_bytes, each.by_class, each.disks)
        for server in servers.values():
            self._await_data(loads, [server.name], {"": server.uploading_bytes})
        for vm in self.inventory.vms.values():
            if vm.spec is not None and vm.spec.pool == pool:
                copies = self.copies_of(vm.name)
                held = [name for name in _holders(copies) if name in servers] if copies else []
                held = [name for name, server in servers.items() if server.backend] or held  # They share one capacity.
                size, by_class = promised_bytes(vm.spec, copies), promised_by_class(vm.spec, copies)
                loads.add(held, size, by_class)
                self._await_data(loads, held, self.places.awaited_bytes(vm.spec))
                self._take_space(vm.name, [copies.joining] if copies and copies.joining else [], by_class)
                if len(held) < self.wanted(vm.name) and not vm.spec.deleted:
                    rank = is_trashed(vm.name), copies is None, vm.spec.created_ns  # Live VMs get the space first.
                    lacking.append((rank, vm.name, held, size, by_class))
        for _, name, held, size, by_class in sorted(lacking):
            orders[name] = self._order(self.inventory.vms[name], servers, loads)
            added = [server for server in orders[name] if server not in held][: self.wanted(name) - len(held)]
            loads.add(added, size, by_class)
            self._take_space(name, added, by_class)
            if spec := self.inventory.vms[name].spec:
                self._await_data(loads, added, self.places.awaited_bytes(spec))
            if held and added:
                loads.primaries[added[0]] -= 1
        self._pools[pool] = servers, loads, orders
        return self._pools[pool]

    def _await_data(self, loads: Loads, servers: Iterable[str], by_class: Mapping[str, int]) -> None:
        for server in servers if any(by_class.values()) else ():
            loads.awaited.update({(server, name): size for name, size in by_class.items()})
            self._space.reserve(server, by_class)

    def _take_space(self, vm_name: str, servers: Iterable[str], by_class: Mapping[str, int]) -> None:
        for server in servers:
            if copies := self.copies_of(vm_name):
                self._space.add(server, copies, by_class)

    def _order(self, vm: Vm, servers: Mapping[str, DiskServer], loads: Loads) -> tuple[str, ...]:
        spec, copies, host = vm.spec, self.copies_of(vm.name), vm.owner.host if vm.owner else ""
        assert spec is not None
        size, by_class = promised_bytes(spec, copies), promised_by_class(spec, copies)
        unsuitable = {name for name, server in servers.items() if not self.suits(server, spec)}

        def exceeds_limit(server: DiskServer) -> bool:
            return loads.exceeds_limit(server, size) or loads.exceeds_class_limit(server, by_class)

        def lacks_space(server: DiskServer) -> bool:
            return server.free_bytes - loads.awaited[server.name, ""] < size

        def preference(name: str, beside: str) -> tuple[object, ...]:
            server, machine = servers[name], self.machines[name]
            return (
                machine in self._closed,
                name in unsuitable,
                exceeds_limit(server),
                lacks_space(server),
                copies is None or name not in copies.holders,  # An old replica needs only the changes.
                bool(beside) and not self.are_partners(beside, name),
                machine != host,
                loads.cost(server, size, beside if len(servers) > PARTNERS + 1 else ""),
                name,
            )

        held = [name for name in copies.complete if name in servers] if copies else []
        staying = next((name for name in held if not self.is_drained(name) and name not in unsuitable), "")
        free = [name for name in servers if name not in held and self.accepts(servers[name], spec)]
        free.sort(key=lambda name: preference(name, staying))
        short_of_space = {name for name in free if exceeds_limit(servers[name]) or lacks_space(servers[name])}
        if copies is None:
            ranked = self._with_creator_first(vm, free, servers, loads)
            ranked[1:] = sorted(ranked[1:], key=lambda name: preference(name, ranked[0]))
            return self._across_zones(self._apart(ranked), short_of_space | unsuitable)
        free = [name for name in free if name not in copies.diverged and self._has_room(servers[name], spec)]
        ranked = [*held, *sorted(free, key=lambda name: name != copies.joining)]
        if move := self._move_of(copies):
            ranked = [move.target if name == move.source else name for name in ranked] + [move.source]
            short_of_space.discard(move.target)
        ranked = [name for name in ranked if name in servers]
        if spec.local_disk:
            host = (vm.owner.returns_to if vm.owner else "") or host  # A disk does not follow a VM that will return.
            local = [
                name for name in ranked if self.machines[name] == host and not servers[name].is_failing_for(spec.disk)
            ]
            if local and copies.server not in local and not self.is_drained(local[0]) and local[0] not in unsuitable:
                # The secondaries stay in sync during a handover, but the old primary would need a resync.
                ranked = [local[0], *(name for name in ranked if name in copies.synced), *ranked]
        short_of_space -= {*copies.holders, copies.joining}
        if len(held) <= self.wanted(vm.name) and all(name in unsuitable or self.is_drained(name) for name in free):
            unsuitable -= set(held)  # No server can replace them, so a handover would gain nothing.
        ranked.sort(key=lambda name: (self.is_drained(name), name in unsuitable))
        spread = self._across_zones(self._apart(ranked), short_of_space | unsuitable)
        return (*spread, *(name for name in held if name not in spread))

    def _with_creator_first(
        self, vm: Vm, ranked: list[str], servers: Mapping[str, DiskServer], loads: Loads
    ) -> list[str]:
        """Put a new disk's primary first: the local server, or else the least busy of those that get a replica.

        If no server can create the disk, the holder of the pool's record is chosen, and reports the reason.
        """
        assert vm.spec is not None
        pool, host = self.inventory.pools.get(vm.spec.pool), vm.owner.host if vm.owner else ""
        leader = [name for name, server in servers.items() if pool and server.address == pool.address]
        images = {vm.spec.image, *(it.image for it in vm.spec.volumes if it.image and not it.deleted)}
        images = {image for image in images if parse_snapshot_image(image) is None}  # Any server can fetch those.
        able = [name for name in ranked if images.issubset(servers[name].images)]
        takers: set[str] = set()
        if parse_snapshot_image(vm.spec.image) is not None:  # A replica of the original can clone it by reflink.
            originals = [it for it in self.places.copies.values() if is_snapshot_of(vm.spec.image, it.uuid)]
            able = [name for name in able if any(name in it.complete for it in originals)] or able
            able = [name for name in able if was_imported_to(vm.spec.image, name)] or able
            most = min((loads.primaries[name] for name in able), default=0) + _PRIMARIES_PER_COPY
            takers = {
                it.server for it in originals if loads.primaries[it.server] <= most and not self.is_drained(it.server)
            }
            able.sort(key=lambda name: name not in takers)
        best = [name for name in self._apart(ranked)[: self.wanted(vm.name)] if name in able]
        best.sort(
            key=lambda name: (
                self.is_drained(name),
                self.machines[name] != host,
                name not in takers,
                loads.primaries[name],
            )
        )
        first = (best or able or leader)[:1]
        return [*first, *ranked] if first else []

    def _across_zones(self, ranked: tuple[str, ...], short_of_space: Collection[str]) -> tuple[str, ...]:
        """Keep the primary first, and spread the others. A zone is no reason to use a drained or overfilled server."""
        if not self.inventory.zones:
            return ranked

        def tier(name: str) -> tuple[bool, bool]:
            return self.is_drained(name), name in short_of_space

        order = list(ranked[:1])
        for _, servers in groupby(sorted(ranked[1:], key=tier), key=tier):
            order += spread_over_zones(servers, self.zone_of, map(self.zone_of, order))
        return tuple(order)

    def _apart(self, ranked: Iterable[str]) -> tuple[str, ...]:
        """Return the first server of each machine."""
        first: dict[str, str] = {}
        for name in ranked:
            first.setdefault(self.machines[name], name)
        return tuple(first.values())


def _holders(copies: Copies) -> tuple[str, ...]:
    return (*copies.complete, copies.joining) if copies.joining else copies.complete
