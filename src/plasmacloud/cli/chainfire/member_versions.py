"""Version reporting for `plasma chainfire members`: member releases, the cluster version, and what blocks it."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from plasmacloud.client import ClusterView


def describe_version(seen: "ClusterView") -> str:
    """Describe the cluster version and, if a newer one exists, what the upgrade is waiting for."""
    from plasmacloud.chainfire.state.cluster_version import NEWEST

    members = sorted(seen.members, key=lambda member: member.name)
    now, wanted = seen.cluster_version, seen.cluster_version + 1
    newest = max([NEWEST, *(member.accepts_version or 0 for member in members)])
    if wanted > newest:
        return f"cluster version {now}"
    holding = [member.name for member in members if member.accepts_version == 0]
    if holding:
        return f"cluster version {now}, held by {', '.join(holding)} (--hold-cluster-version)"
    reasons = []
    if old := [member.name for member in members if member.program and (member.accepts_version or 0) < wanted]:
        reasons.append(f"{', '.join(old)} run{'s' if len(old) == 1 else ''} a newer plasmacloud")
    if silent := [member.name for member in members if not member.program]:
        reasons.append(f"{', '.join(silent)} can be reached")
    condition = " and ".join(reasons) or "all members are ready"
    return f"cluster version {now}; upgrades to version {wanted} automatically when {condition}"
