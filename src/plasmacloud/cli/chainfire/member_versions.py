"""Version reporting for `plasma chainfire members`: member releases, the cluster version, and what blocks it."""

import asyncio
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView, MemberProgress

_ASK_S = 1.0
_SILENT_RELEASE = "0.1.0"  # the only release whose members do not report which cluster version they accept


async def with_programs(client: "Client", seen: "ClusterView") -> "ClusterView":
    """Return the view with each member's release, querying the members if a 0.1.0 leader does not report it."""
    from plasmacloud.client import ClientError

    async def ask(member: "MemberProgress") -> "MemberProgress":
        for url in member.client_urls[:1]:
            try:
                answer = await client.status(url, timeout=_ASK_S)
            except ClientError:
                break
            return msgspec.structs.replace(member, program=answer.plasmacloud_version)
        return member

    if seen.cluster_version:
        return seen
    members = await asyncio.gather(*map(ask, seen.members))
    return msgspec.structs.replace(seen, cluster_version=1, members=tuple(members))


def describe_version(seen: "ClusterView") -> str:
    """Describe the cluster version and, if a newer one exists, what the upgrade is waiting for."""
    from plasmacloud.chainfire.state.cluster_version import NEWEST, release_of

    members = sorted(seen.members, key=lambda member: member.name)
    now, wanted = seen.cluster_version, seen.cluster_version + 1
    newest = max([NEWEST, *(member.accepts_version or 0 for member in members)])
    if wanted > newest:
        return f"cluster version {now}"
    holding = [member.name for member in members if member.accepts_version == 0]
    if holding:
        return f"cluster version {now}, held by {', '.join(holding)} (--hold-cluster-version)"
    reasons = []
    if old := [member.name for member in members if member.program and not _accepts(member, wanted)]:
        newer = f"plasmacloud {release_of(wanted)} or newer" if wanted <= NEWEST else "a newer plasmacloud"
        reasons.append(f"{', '.join(old)} run{'s' if len(old) == 1 else ''} {newer}")
    if silent := [member.name for member in members if not member.program]:
        reasons.append(f"{', '.join(silent)} can be reached")
    condition = " and ".join(reasons) or "all members are ready"
    return f"cluster version {now}; upgrades to version {wanted} automatically when {condition}"


def _accepts(member: "MemberProgress", version: int) -> bool:
    """Return whether a member accepts a cluster version. If it has not reported one, all but 0.1.0 are assumed to."""
    if member.accepts_version is None:
        return member.program != _SILENT_RELEASE
    return member.accepts_version >= version
