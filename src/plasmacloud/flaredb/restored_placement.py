"""The correction of a tenant record that is older than the stores' data, as after a restore of ChainFire. No I/O.

It covers the changes from before a tenant's first epoch, which no descriptor records, and is needed for as long as
data of release 0.4.0 can be opened.

The stores outrank the record, but only with positive evidence: a missing replica may be on a store that is offline.
"""

from msgspec.structs import replace

from plasmacloud.flaredb.records import Region, RegionMap, Tenant

Correction = tuple[Tenant, str]


def correct_record(now: RegionMap, tenant: Tenant) -> Correction | None:
    """Return the tenant after one correction, with the reason, or None if nothing contradicts its record."""
    if tenant.epoch:  # All stores of a region may have been offline from the restore until the first epoch.
        return _adopt_split(now, tenant) if tenant.regions and now.leader(tenant.regions[0]) else None
    return _adopt_merge(now, tenant) or _adopt_split(now, tenant) or _adopt_move(now, tenant)


def lacks_region(now: RegionMap, tenant: Tenant) -> bool:
    """Return whether a store has a region that has yet to return to the tenant's record."""
    known = {region.id for region in tenant.regions} | now.merged
    return any(
        origin.identity == tenant.identity and origin.region not in known
        for member, origin in now.unlisted.items()
        if not tenant.epoch or now.reports[member].leads  # Merges under an epoch are not in `RegionMap.merged`.
    )


def is_contradicted(now: RegionMap, tenant: Tenant) -> bool:
    """Return whether a record without an epoch awaits a correction, and so must not become the first descriptor."""
    is_frozen = any(leader is not None and leader.frozen for leader in map(now.leader, tenant.regions))
    return is_frozen or lacks_region(now, tenant) or correct_record(now, tenant) is not None


def _adopt_split(now: RegionMap, tenant: Tenant) -> Correction | None:
    """Give a region that the record does not know its slots back.

    If the split has been repeated in the meantime, the region gets an empty range, so that it is merged into its
    parent. Its samples then still win over the parent's, and lose to those of the new region.
    """
    known = {region.id for region in tenant.regions}
    if any(region.first == region.end for region in tenant.regions):
        return None  # A split would change the destination of the merge.
    for member, origin in now.unlisted.items():
        leader = now.reports[member]
        if not leader.leads or origin.identity != tenant.identity or origin.region in known or member in now.retired:
            continue
        for parent in tenant.regions:
            if parent.first < origin.first <= parent.end:
                region = Region(
                    id=origin.region,
                    first=origin.first,
                    end=parent.end,
                    founders=(),
                    members=leader.voters,
                    version=leader.version + 1,
                )
                after = tenant.with_regions(replace(parent, end=origin.first), region)
                count = max(tenant.region_count, _count_with_slots(after))
                return replace(after, region_count=count), f"region {region.id} was split off after the backup"
    return None


def _adopt_merge(now: RegionMap, tenant: Tenant) -> Correction | None:
    """Remove a region whose merge has finished, or resume the merge of a frozen one."""
    for region in tenant.regions[1:]:
        after = tenant
        if region.first < region.end and (region.id in now.merged or _can_resume_merge(now, tenant, region)):
            heir = tenant.heir_of(region)
            after = tenant.with_regions(replace(heir, end=region.end), replace(region, first=region.end))
            after = replace(after, region_count=min(tenant.region_count, _count_with_slots(after)))
        if region.id in now.merged:
            after = after.without_merged(region.id)
        if after is not tenant:
            return after, f"region {region.id} was merged after the backup"
    return None


def _count_with_slots(tenant: Tenant) -> int:
    return sum(region.first < region.end for region in tenant.regions)


def _can_resume_merge(now: RegionMap, tenant: Tenant, region: Region) -> bool:
    """Return whether a region is frozen and its destination is listed, whose older values would otherwise win later."""
    leader = now.leader(region)
    heirs = {now.reports[member].heir for member in region.members if member in now.reports} - {0}
    return leader is not None and leader.frozen and (not heirs or any(each.id in heirs for each in tenant.regions))


def _adopt_move(now: RegionMap, tenant: Tenant) -> Correction | None:
    """Take a region's members from its Raft group.

    All other replicas become leaving members under a new version. As in any move, they are retired only after the
    group has committed that version, which a deposed leader cannot do.
    """
    for region in tenant.regions:
        listed = {*region.members, *region.leaving}
        unlisted = {member for member, each in now.unlisted.items() if each.region == region.id} - listed - now.retired
        reports = (now.reports[member] for member in sorted(listed | unlisted) if member in now.reports)
        leader = max((report for report in reports if report.leads), key=lambda report: report.version, default=None)
        if leader is not None and (leader.version > region.version or unlisted):
            members = leader.voters if leader.version > region.version else region.members
            leaving = tuple(sorted((listed | unlisted).difference(members)))
            moved = replace(region, members=members, leaving=leaving, version=max(leader.version, region.version) + 1)
            return tenant.with_regions(moved), f"region {region.id} was moved after the backup"
    return None
