"""Build the inputs of `placement` from the inventory: the capacity of hosts and the demands of VMs."""

import functools
from collections import Counter
from collections.abc import Collection, Mapping

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.controller.placement import Choice, Demand, HostCapacity, place
from plasmacloud.vmc.model.cpu_models import Processor, fallback_models
from plasmacloud.vmc.model.host_devices import reserved_devices
from plasmacloud.vmc.model.host_health import affecting
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Owner, VmSpec
from plasmacloud.vmc.model.site_roles import Role


def host_capacities(inventory: Inventory, *, without: Collection[str] = ()) -> tuple[HostCapacity, ...]:
    """Return the capacity of the ready hosts, counting assigned and incoming VMs except those in ``without``."""
    owners = (vm.owner for name in without if (vm := inventory.vms.get(name)) and vm.owner)
    relieved = {host for owner in owners for host in (owner.host, owner.next_host)}
    found = []
    for host in inventory.hosts.values():
        if host.name in inventory.capacities and host.name not in relieved:
            found.append(inventory.capacities[host.name])
        elif host.ready and host.record is not None:
            life = host.name, host.record.incarnation
            there = [
                reservation(vm.spec, owner)
                for vm in inventory.vms_by_host.get(host.name, ())
                if vm.spec and (owner := vm.owner) and vm.name not in without
                if (owner.host, owner.incarnation) == life or owner.next_host == host.name
            ]
            room = HostCapacity(
                host=host.name,
                zone=inventory.zones.get(host.name, ""),
                tags=host.tags,
                cpus=host.record.cpus,
                memory_mib=host.record.memory_mib - len(there) * host.record.vm_overhead_mib,
                vm_overhead_mib=host.record.vm_overhead_mib,
                cpus_taken=sum(vm.cpus for vm in there),
                memory_taken_mib=sum(vm.memory_mib for vm in there),
                spread=Counter(vm.spread for vm in there if vm.spread),
                closed=host.closed,
                tunnels=host.record.tunnels,
                bridges=host.record.bridges,
                plain_bridges=host.record.plain_bridges,
                ovn=host.record.ovn,
                certificate=host.record.certificate,
                hardware=host.record.hardware,
                cpu_models=host.record.cpu_models,
                cpu_flags=host.record.cpu_flags,
                features=host.record.features,
                conditions=host.conditions,
                free_devices={
                    name: count - sum(vm.host_devices.count(name) for vm in there)
                    for name, count in host.record.devices.items()
                },
            )
            found.append(room)
            if host.name not in relieved:
                inventory.capacities[host.name] = room
    return tuple(found)


def reservation(spec: VmSpec, owner: Owner) -> Demand:
    """Return the resources of a placed VM. A VM resized while running counts with the larger of its two sizes."""
    return Demand(
        vm=spec.name,
        cpus=max(spec.cpus, owner.cpus),
        memory_mib=max(spec.memory_mib, owner.memory_mib),
        spread=spec.spread_group,
        host_devices=reserved_devices(spec.host_devices, owner.host_devices),
    )


def demands(inventory: Inventory, avoid: Mapping[str, str]) -> tuple[Demand, ...]:
    """Return the demands of the VMs in ``avoid`` whose pool is online. Its values name a host to avoid, or ""."""
    processors = {
        name: Processor(it.cpu_models, it.cpu_flags, it.cpu_implied_flags, it.accelerator)
        for name, host in inventory.hosts.items()
        if (it := host.record)
    }
    fallbacks = functools.cache(lambda model, default: fallback_models(model, default, processors))
    return tuple(
        Demand(
            vm=name,
            cpus=vm.spec.cpus,
            memory_mib=vm.spec.memory_mib,
            avoid=host,
            home=vm.owner.returns_to if vm.owner else "",
            priority=vm.spec.priority,
            spread=vm.spec.spread_group,
            hosts=vm.spec.hosts,
            prefer_hosts=vm.spec.prefer_hosts,
            segment=vm.spec.segment,
            tls=inventory.pools[vm.spec.pool].tls,
            pool_hosts=inventory.pools[vm.spec.pool].hosts,
            hardware=vm.spec.hardware,
            cpu_model=vm.spec.cpu_model,
            cpu_fallbacks=fallbacks(vm.spec.cpu_model, vm.spec.default_cpu_model),
            devices=vm.spec.devices,
            host_devices=vm.spec.host_devices,
            bound_to=bound_host(inventory, vm),
            disk_hosts=_disk_hosts(inventory, vm.spec),
        )
        for name, host in avoid.items()
        if (vm := inventory.vms[name]).spec is not None and vm.spec.pool in inventory.pools
    )


def bound_host(inventory: Inventory, vm: Vm) -> str:
    """Return the only host that may start a VM with a storage device, unless an operator has confirmed it dead."""
    name = vm.owner.bound_to if vm.owner and vm.spec and vm.spec.host_devices else ""
    return "" if name in inventory.hosts and inventory.hosts[name].confirmed_dead else name


def cleared_hosts(inventory: Inventory, name: str) -> frozenset[str] | None:
    """Return the hosts that may start a VM which a second site could have taken over, or None for any other VM."""
    spec = inventory.vms[name].spec
    if spec is None or spec.site is None or spec.site.role is Role.REHEARSAL:
        return None
    return frozenset(it.name for it in inventory.hosts.values() if it.lease and it.lease.incarnation in spec.site.hosts)


def demand_of_running(inventory: Inventory, vm: Vm) -> Demand:
    """Return a VM's demand by the size, network and hardware version that it is currently running with."""
    assert vm.spec is not None
    assert vm.owner is not None
    pool = inventory.pools.get(vm.spec.pool)
    return Demand(
        vm=vm.name,
        cpus=vm.owner.cpus,
        memory_mib=vm.owner.memory_mib,
        spread=vm.spec.spread_group,
        hosts=vm.spec.hosts,
        prefer_hosts=vm.spec.prefer_hosts,
        segment=vm.owner.segment,
        tls=pool is not None and pool.tls,
        pool_hosts=pool.hosts if pool else None,
        hardware=vm.running_hardware or vm.spec.hardware,
        cpu_model=running_cpu_model(vm),
        devices=vm.running_devices or vm.spec.devices,
        optional=not reasons_to_leave(vm, inventory),
        disk_hosts=_disk_hosts(inventory, vm.spec),
    )


def _disk_hosts(inventory: Inventory, spec: VmSpec) -> tuple[str, ...]:
    return inventory.disk_hosts.get(spec.disk, ()) if spec.near_disk else ()


def reasons_to_leave(vm: Vm, inventory: Inventory) -> list[Condition]:
    """Return the conditions of a VM's host because of which the VM should move."""
    host = inventory.hosts.get(vm.owner.host) if vm.owner is not None else None
    return affecting(host.conditions, vm.bridges, Effect.MIGRATE) if host is not None and host.conditions else []


def running_cpu_model(vm: Vm) -> str:
    """Return the CPU model that the VM's current generation was started with."""
    if vm.owner is not None and vm.owner.cpu_model is not None:
        return vm.owner.cpu_model
    return vm.spec.cpu_model if vm.spec is not None else ""


def reserved_host(inventory: Inventory, vm: str) -> Choice | None:
    """Return the host that reserved capacity for a moving VM, or None if the VM needs regular placement."""
    owner = inventory.vms[vm].owner
    if owner is None or not owner.next_host:
        return None
    kept = [room for room in host_capacities(inventory, without=(vm,)) if room.host == owner.next_host]
    choice = place(demands(inventory, {vm: ""}), kept).get(vm)
    return choice if choice is not None and choice.host else None


def where_now(inventory: Inventory, vm: str) -> Choice | None:
    """Return where a VM would be placed now and why, or None if its pool is offline."""
    return place(demands(inventory, {vm: ""}), host_capacities(inventory, without=(vm,))).get(vm)
