"""The correction of a region record that is older than its Raft group, as after a restore of ChainFire. No I/O.

The group's own log says which replicas hold the samples, so it outranks the record. The correction deletes nothing:
all other replicas become leaving members under a new version. As in any move, they are retired only after the group
has committed that version, which a deposed leader cannot do.
"""

from msgspec.structs import replace

from plasmacloud.flaredb.records import Region, RegionMap


def adopt_membership(now: RegionMap, region: Region) -> Region | None:
    """Return the corrected record, or None if it is current or the group has no leader."""
    listed = {*region.members, *region.leaving}
    unlisted = {member for member, number in now.unlisted.items() if number == region.id} - listed - now.retired
    reports = (now.reports[member] for member in sorted(listed | unlisted) if member in now.reports)
    leader = max((report for report in reports if report.leads), key=lambda report: report.version, default=None)
    if leader is None or (leader.version <= region.version and not unlisted):
        return None
    members = leader.voters if leader.version > region.version else region.members
    leaving = tuple(sorted((listed | unlisted).difference(members)))
    return replace(region, members=members, leaving=leaving, version=max(leader.version, region.version) + 1)
