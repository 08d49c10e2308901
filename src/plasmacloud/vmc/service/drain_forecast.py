"""Predicts where a drain would move a host's VMs, and how long that would take. No I/O.

The rate comes from the last migration of each VM, whose `Departure` stays in the store. A guest is assumed to use all
its memory, or to send as much as it did last time if that was more.
"""

import math
from collections.abc import Mapping
from statistics import fmean
from typing import Final, NamedTuple

from plasmacloud.base.units import counted, format_size
from plasmacloud.vmc.controller.drain import departures, planned_restarts
from plasmacloud.vmc.controller.migration import MIGRATIONS_PER_HOST
from plasmacloud.vmc.controller.placement import Choice
from plasmacloud.vmc.model.inventory import Inventory, Vm

_ASSUMED_RATE: Final = 300 << 20
"""In bytes per second: about what one core encrypts."""
_LEAST_SAMPLE_BYTES: Final = 32 << 20
"""A smaller copy measures the handshakes, and not the link."""
_HANDOVER_S: Final = 1.0


class Rate(NamedTuple):
    """The bytes per second of one migration and of a whole host, and the number of migrations that show this."""

    each: float
    total: float
    samples: int

    def __str__(self) -> str:
        basis = f"as measured in {counted(self.samples, 'migration')}"
        return (
            f"{format_size(round(self.total))}/s, {basis if self.samples else 'assumed until a migration is measured'}"
        )


class DrainForecast(NamedTuple):
    """``left_after_s`` says when each live migration would end. The last migration of a ``busy`` VM never converged."""

    choices: Mapping[str, Choice]
    restarts: list[str]
    busy: list[str]
    left_after_s: dict[str, float]
    rate: Rate

    @property
    def seconds(self) -> int:
        """The time for all live migrations, without shutdowns and moves of disks."""
        return math.ceil(max(self.left_after_s.values(), default=0))

    def describe_duration(self) -> str:
        duration = f"{self.seconds} s" if self.seconds < 120 else f"{round(self.seconds / 60)} minutes"
        return f"about {duration} at {self.rate}"

    def sentences(self) -> list[str]:
        """Describe the duration, and name the VMs that a drain would or might restart."""
        named = {
            "VMs that will be restarted, because they cannot migrate": self.restarts,
            "VMs that may be restarted, because their last migration did not converge": self.busy,
        }
        duration = [f"Live migrations will take {self.describe_duration()}"] if self.left_after_s else []
        return duration + [f"{label}: {', '.join(vms)}" for label, vms in named.items() if vms]


def forecast_drain(inventory: Inventory, host: str) -> DrainForecast:
    """Return what a drain of this host would do now."""
    choices, rate = departures(inventory, host), measured_rate(inventory, host)
    restarts = planned_restarts(inventory, choices)
    live = [inventory.vms[name] for name, choice in choices.items() if choice.host and name not in restarts]
    left_after_s, sent, unsent = {}, 0, sum(map(expected_bytes, live))
    for number, vm in enumerate(live):
        size = expected_bytes(vm)
        sent, unsent = sent + size, unsent - size
        alongside = min(unsent, size * (MIGRATIONS_PER_HOST - 1))  # Later VMs share the link with this one.
        copy_s = max(size / rate.each, (sent + alongside) / rate.total)
        left_after_s[vm.name] = copy_s + (number // MIGRATIONS_PER_HOST + 1) * _HANDOVER_S
    return DrainForecast(choices, restarts, [vm.name for vm in live if _may_restart(vm)], left_after_s, rate)


def measured_rate(inventory: Inventory, host: str) -> Rate:
    """Return the rate of the migrations that this host has sent or, without any, of those of all hosts."""
    copies = [it for vm in inventory.vms.values() if (it := vm.departure) and it.elapsed_ms]
    copies = [it for it in copies if it.copied_bytes >= _LEAST_SAMPLE_BYTES]
    copies = [it for it in copies if it.host == host] or copies
    each = total = float(_ASSUMED_RATE)
    if copies:
        weights = [it.copied_bytes for it in copies]
        each = fmean([1000 * it.copied_bytes / it.elapsed_ms for it in copies], weights)
        total = fmean([1000 * it.copied_bytes / it.elapsed_ms * it.concurrency for it in copies], weights)
    limit = inventory.migration_bandwidth or math.inf
    return Rate(min(each, limit), min(total, limit * MIGRATIONS_PER_HOST), len(copies))


def expected_bytes(vm: Vm) -> int:
    """Return how much a migration of this VM would send."""
    last_time = vm.departure.copied_bytes if vm.departure and vm.departure.complete else 0
    return max(vm.owner.memory_mib << 20 if vm.owner else 0, last_time)


def _may_restart(vm: Vm) -> bool:
    if vm.spec is None or vm.owner is None or vm.departure is None or vm.spec.require_live_migration:
        return False
    return vm.departure.would_never_end and vm.departure.generation != vm.owner.unthrottled_generation
