"""What the loss of a whole zone would do to every service. It does no I/O.

`plasma status`, `host what-if --zones`, the API and the advice all take their answer from here. It follows from where
the replicas are now, not from where placement wants them. What cannot be checked counts as a problem.
"""

from collections.abc import Iterator, Sequence, Set

import msgspec

from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.common.network_model.health import needed_uplinks
from plasmacloud.common.network_model.records import DATABASES, STATUS
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.flaredb.records import Region, RegionMap, store_of
from plasmacloud.lightningstor.health import is_counted
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.vmc.service.machine_loss import join_names
from plasmacloud.vmc.service.protection import once_placed
from plasmacloud.vmc.service.what_if import Destination


class ZoneOutlook(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of losing all ``machines`` of a zone at once.

    ``may_die`` is true if there are no ``problems``: its VMs restart, and data services and networks keep working.
    ``alive`` is false if none of its machines is working now.
    """

    name: str
    machines: tuple[str, ...]
    alive: bool
    may_die: bool
    problems: tuple[str, ...]
    vms: tuple[Destination, ...]


def judge_zones(snapshot: Snapshot) -> tuple[ZoneOutlook, ...]:
    """Simulate the loss of each zone in turn. A cluster without zones has no result."""
    zones = snapshot.inventory.zones
    if not zones:
        return ()
    losses = snapshot.protections.losses.with_state(once_placed(snapshot.inventory), snapshot.store)
    working, unchecked = working_machines(snapshot), []
    if unassigned := sorted(working - zones.keys()):
        unchecked.append(f"{join_names(unassigned)} {'has' if len(unassigned) == 1 else 'have'} no zone")
    if snapshot.store is None:
        unchecked.append("the store does not report its members, so its quorum cannot be checked")
    outlooks = []
    for zone in sorted(set(zones.values())):
        lost = {machine for machine in zones if zones[machine] == zone}
        plan, vm_problems = losses.joint_loss(lost)
        problems = (
            *vm_problems,
            *_object_problems(snapshot.objects, zone, lost),
            *_metrics_problems(snapshot.metrics, lost),
            *_network_problems(snapshot.networks, lost),
            *unchecked,
        )
        outlooks.append(
            ZoneOutlook(
                name=zone,
                machines=tuple(sorted(lost)),
                alive=bool(lost & working),
                may_die=not problems,
                problems=problems,
                vms=tuple(Destination(name=vm, to=to.host or None, why=to.why) for vm, to in plan.items()),
            )
        )
    return tuple(outlooks)


def service_problems(snapshot: Snapshot, lost: Set[str]) -> list[str]:
    """Return why objects, metrics or networks need some of these machines, given that any one of them may die."""
    problems = [*_metrics_problems(snapshot.metrics, lost), *_network_problems(snapshot.networks, lost)]
    storing, zones = {disk.server for disk in snapshot.objects.disks.values()} & set(lost), snapshot.inventory.zones
    if len(storing) > 1:
        zone = zones.get(min(storing), "")
        whole = {machine for machine in zones if zones[machine] == zone}
        if storing <= whole:  # The copies of objects are counted only by zone.
            problems += _object_problems(snapshot.objects, zone, whole)
        else:
            problems.append(f"{join_names(sorted(storing))} may hold copies of the same objects")
    return problems


def working_machines(snapshot: Snapshot) -> set[str]:
    """Return the machines that run VMs, hold data or vote now."""
    return {
        *snapshot.protections.losses.machines,
        *snapshot.objects.servers,
        *(store.name for store in snapshot.metrics.stores.values()),
        *(key.removeprefix(STATUS) for key in snapshot.networks.view if key.startswith(STATUS)),
    }


def zone_sentence(zones: Sequence[ZoneOutlook]) -> str:
    """Summarize whether any one zone may die."""
    needed = [zone.name for zone in zones if zone.alive and not zone.may_die]
    down = [zone.name for zone in zones if not zone.alive]
    parts = [f"{_named(down)} {'is' if len(down) == 1 else 'are'} down"] if down else []
    parts.append(f"{_named(needed)} must not die" if needed else f"any {'other' if down else 'one'} zone may die")
    sentence = "; ".join(parts)
    return sentence[0].upper() + sentence[1:]


def zone_advice(zones: Sequence[ZoneOutlook]) -> list[Advice]:
    """Return one piece of advice for each working zone that must not die."""
    return [
        Advice(
            subject=f"zone {zone.name}",
            says=f"must not die: {'; '.join(zone.problems)}",
            command=f"plasma host what-if --zone {zone.name}",
            runbook="zone-must-not-die",
        )
        for zone in zones
        if zone.alive and not zone.may_die
    ]


def _named(zones: Sequence[str]) -> str:
    return f"{'zone' if len(zones) == 1 else 'zones'} {join_names(zones)}"


def _object_problems(layout: DiskLayout, zone: str, lost: Set[str]) -> Iterator[str]:
    if layout.link is not None:
        yield "the zones of the separate metadata store for objects cannot be checked"
    if not any(disk.server in lost for disk in layout.disks.values()):
        return
    left, needed = len({disk.server for disk in layout.writable(b"")} - set(lost)), layout.healing.copies // 2 + 1
    if left < needed:
        yield f"objects could not be written, with {left} of the {needed} machines that a write needs"
    last = layout.healing.last
    is_current = all((disk.server in lost) == (disk.zone == zone) for disk in layout.disks.values())
    if away := sorted({disk.server for disk in layout.disks.values() if disk.id not in layout.free_bytes} - set(lost)):
        yield f"object disks of {join_names(away)} are offline"
    elif last is None or last.exposed is None or not is_current or not (layout.link or is_counted(layout)):
        yield "the copies of objects have not been counted by zone yet"
    elif stripes := last.exposed.get(zone):
        yield f"{stripes} of {last.stripes} stripes of objects could not be read"


def _metrics_problems(regions: RegionMap, lost: Set[str]) -> Iterator[str]:
    def survives(member: int) -> bool:
        report = regions.reports.get(member)
        works = report is not None and not report.damaged and report.fetched is None
        return works and regions.stores[store_of(member)].name not in lost

    def keeps_quorum(region: Region) -> bool:
        # Until a move has finished, the old members may still vote in place of the new ones.
        uncertain = sum(not survives(member) for member in region.leaving)
        return sum(map(survives, region.members)) - uncertain > len(region.members) // 2

    kept = [keeps_quorum(region) for _, region in regions.regions()]
    if not all(kept):
        yield f"{kept.count(False)} of {len(kept)} metrics regions would have no quorum"


def _network_problems(state: NetworkState, lost: Set[str]) -> Iterator[str]:
    try:
        voters, hosts, needed = state.central.voters, state.hosts, needed_uplinks(state)
        left = {name: status.pieces for name, status in state.statuses.items() if name not in lost}
    except NetworkError as error:
        yield f"the networks cannot be checked: {error}"
        return
    votes = min(
        sum(database in left.get(name, {}) and left[name][database].works for name in voters) for database in DATABASES
    )
    if voters and votes <= len(voters) // 2:
        yield f"OVN's databases would have no quorum, with {votes} of {len(voters)} votes left"
    uplinks = {uplink for name, host in hosts.items() if name in left for uplink in host.uplinks}
    for uplink in sorted(needed.keys() - uplinks):
        yield f"no remaining host has the uplink {uplink} of the router {needed[uplink]}"
