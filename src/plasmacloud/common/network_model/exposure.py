"""Refuses changes that would open all ports of a VM to the outside. No I/O.

A VM that is in no security group is unfiltered, and a floating address forwards every port.
"""

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.references import unassigned
from plasmacloud.common.network_model.topology import Topology


def check_exposure(before: Topology, after: Topology) -> None:
    """Raise `NetworkError` if a floating address would newly lead to a VM or port that is in no security group."""
    if exposed := _unfiltered(after) - _unfiltered(before):
        floating, member = min(exposed)
        raise NetworkError(
            f"the floating address {floating} would open every port of {member}, which would be in no security group",
            hint=f"keep {member} in a group; to filter nothing, use one with `--allow any`",
        )


def _unfiltered(topology: Topology) -> set[tuple[str, str]]:
    """Return the floating addresses with each target that no group names, whether or not it exists yet."""
    filtered = {member for group in topology.group.values() for member in group.members}
    shared = {name: port.members for name, port in topology.port.items() if port.is_shared}
    return {
        (name, member)
        for name, floating in topology.floating.items()
        for member in shared.get(floating.to, (floating.to,))
        if member not in filtered and member != unassigned(name)
    }
