"""The order in which commands ask for the starts of several VMs. `controller.start_gate` makes each one wait."""

from collections.abc import Iterable
from typing import Final

from plasmacloud.vmc.model.records import VmSpec

DEPENDENCY_WAIT_S: Final = 300.0
"""How long a dependency that has not passed its health check delays other VMs."""


def start_waves(specs: Iterable[VmSpec]) -> list[list[VmSpec]]:
    """Group VMs into waves: each VM comes after its dependencies, and otherwise after those of a higher priority."""
    waiting, waves = {spec.name: spec for spec in specs}, []
    while waiting:
        free = [spec for spec in waiting.values() if waiting.keys().isdisjoint(spec.after)] or list(waiting.values())
        highest = max(spec.priority for spec in free)
        waves.append([waiting.pop(spec.name) for spec in free if spec.priority == highest])
    return waves


def in_start_order(specs: Iterable[VmSpec]) -> list[VmSpec]:
    """Return the VMs wave by wave. Within a wave, they keep their order."""
    return [spec for wave in start_waves(specs) for spec in wave]
