"""Refuses changes that would open all ports of a VM. No I/O.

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


def check_members_kept(before: Topology, after: Topology) -> None:
    """Raise `NetworkError` if a VM or port would lose its last security group. This is for changes by omission."""
    if dropped := _filtered(before) - _filtered(after):
        member = min(dropped)
        group = min(before.groups_of(member))
        raise NetworkError(
            f"the file omits {member} from the security group {group}, which would open every port of {member}",
            hint=f"add it to the file, or first run `plasma network group set {group} --remove-member {member}`",
        )


def _filtered(topology: Topology) -> set[str]:
    return {member for group in topology.group.values() for member in group.members}


def _unfiltered(topology: Topology) -> set[tuple[str, str]]:
    """Return the floating addresses with each target that no group names, whether or not it exists yet."""
    filtered = _filtered(topology)
    shared = {name: port.members for name, port in topology.port.items() if port.is_shared}
    return {
        (name, member)
        for name, floating in topology.floating.items()
        for member in shared.get(floating.to, (floating.to,))
        if member not in filtered and member != unassigned(name)
    }
