"""The checks of `plasma doctor` on each host's memory and links, and on the time that its reboot needs. No I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from shlex import quote

from plasmacloud.base.units import format_size
from plasmacloud.operations.health.advice import Advice
from plasmacloud.vmc.host.keeper.stop_deadline import StopDeadline
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import HostRecord, HostSetup
from plasmacloud.vmc.service.drain_forecast import expected_bytes, forecast_drain, measured_rate
from plasmacloud.vmc.service.machine_loss import join_names


def check_hosts(
    inventory: Inventory, lease_s: int, redundant: Collection[str], *, stops_migrate: bool
) -> Iterator[Advice]:
    """Yield the findings for all live hosts.

    ``lease_s`` is the cluster's setting, or 0. The ``redundant`` machines keep their leases over a second link.
    """
    guests = defaultdict(list)
    for vm in inventory.vms.values():
        guests[vm.owner.host if vm.owner else ""].append(vm)
    for name, host in inventory.hosts.items():
        if host.ready and host.record and (setup := host.record.setup):
            yield from _of_memory(host.record, setup, guests[name])
            if name not in redundant:
                yield from _of_links(name, setup, lease_s or setup.lease_s, inventory.failover_times.restart_delay_s)
            if stops_migrate and guests[name] and not host.closed:
                yield from _of_reboot(inventory, name, setup, guests[name])


def _of_memory(host: HostRecord, setup: HostSetup, guests: Sequence[Vm]) -> Iterator[Advice]:
    taken_mib = sum(vm.owner.memory_mib for vm in guests if vm.owner)
    if (promised_mib := max(host.memory_mib, taken_mib)) > setup.physical_mib:
        promised, physical, taken = (format_size(mib << 20) for mib in (promised_mib, setup.physical_mib, taken_mib))
        says = (
            f"promises {promised} to guests, of which they hold {taken}, but has {physical} of RAM: lower [host] memory"
        )
        command = f"plasma host show {quote(host.name)}"
        yield Advice(subject=host.name, says=says, command=command, runbook="host-memory-at-risk")
    if setup.swap_mib and guests:
        swap = f"{'is using its' if setup.is_swapping else 'has'} {format_size(setup.swap_mib << 20)} of swap"
        yield Advice(
            subject=host.name,
            says=f"{swap}, which can stall guests and leases. Drain that machine, and run there:",
            command="swapoff --all",
            cures=True,
            runbook="host-memory-at-risk",
            optional=not setup.is_swapping,
        )


def _of_links(host: str, setup: HostSetup, lease_s: int, delay_s: int) -> Iterator[Advice]:
    limit = f"its lease is {lease_s} s" + (f", and the restart delay {delay_s} s" if delay_s else "")
    for cause, outage_s in setup.link_outages_s.items():
        if outage_s is None or outage_s >= lease_s + delay_s:
            length = "indefinitely" if outage_s is None else f"for {outage_s:g} s"
            says = f"can lose its network {length} after a link failure because of {cause}, but {limit}"
            yield Advice(subject=host, says=says, command="plasma cluster failover show", runbook="slow-link-recovery")


def _of_reboot(inventory: Inventory, host: str, setup: HostSetup, guests: Sequence[Vm]) -> Iterator[Advice]:
    deadline = StopDeadline(setup.stop_timeout_s)
    windows_s = {
        vm.name: deadline.migration_window_s(vm.spec.guest_timeout_s(setup.stop_timeout_s)) for vm in guests if vm.spec
    }
    serial_s = sum(map(expected_bytes, guests)) / measured_rate(inventory, host).each + len(guests)
    if all(serial_s <= each for each in windows_s.values()):
        return  # This saves the placement.
    forecast = forecast_drain(inventory, host)
    if late := [vm for vm, window_s in windows_s.items() if forecast.left_after_s.get(vm, 0.0) > window_s]:
        allowed = f"{min(windows_s[vm] for vm in late) // 60:.0f} minutes"
        yield Advice(
            subject=host,
            says=f"would shut down {join_names(late)} in a reboot, which allows {allowed} for migrations that take "
            f"{forecast.describe_duration()}: drain it before a reboot",
            command=f"plasma host drain {quote(host)} --dry-run",
            runbook="reboots-shut-guests-down",
            optional=not forecast.rate.samples,
        )
