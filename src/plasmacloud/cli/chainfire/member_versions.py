"""What `plasma chainfire members` says about programs and the version of the cluster: which one, and what the next one
waits for."""

import asyncio
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView, MemberProgress

_ASK_S = 1.0
_SILENT_RELEASE = "0.1.0"  # the only one whose members do not say what they are ready for


async def with_programs(client: "Client", seen: "ClusterView") -> "ClusterView":
    """The view with the releases that members run, also where its leader is of 0.1.0, which tells of none."""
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
    """The cluster's version, and why it does not rise when there is a newer one."""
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
    return f"cluster version {now}; version {wanted} comes by itself when {' and '.join(reasons) or 'all are ready'}"


def _accepts(member: "MemberProgress", version: int) -> bool:
    """Whether a member is ready, as far as it is known; where only its release is, 0.1.0 is ready for nothing."""
    if member.accepts_version is None:
        return member.program != _SILENT_RELEASE
    return member.accepts_version >= version
