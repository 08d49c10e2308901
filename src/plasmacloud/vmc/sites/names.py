"""Decides the names of a copy and of its networks at this site. This module is pure."""

from collections.abc import Iterator, Mapping

from plasmacloud.identity.projects import qualify, short_name
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.network_names import network_of, nics_of
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import SOURCES, TABLE, Event, NicNetworks, Role, SiteLink
from plasmacloud.vmc.sites.records import SiteReport, linked_vms


def renames(inventory: Inventory, report: SiteReport) -> Iterator[tuple[str, str]]:
    """Yield the next old and new names. A copy that cannot take its own name yet still vacates another's."""
    wanted = {uuid: vm.name for uuid, vm in report.vms.items() if vm.link.role in SOURCES}
    needed = set(wanted.values())
    for spec, link in linked_vms(inventory):
        if (name := wanted.get(spec.uuid)) == spec.name:
            continue
        follows = name is not None and (link.role, Event.RENAMED) in TABLE
        if name and follows and name not in inventory.vms:
            yield spec.name, name
        elif spec.name in needed and (follows or link.role is Role.RETIRED):
            yield spec.name, qualify(f"{short_name(spec.name)[:19]}-old-{spec.uuid[:8]}", spec.project)


def networks_here(own: SiteLink, source: VmSpec, mapped: Mapping[str, str]) -> tuple[NicNetworks, ...]:
    """Return the network of each of the source's NICs at this site.

    A map cannot be inverted, so the source remembers where each NIC came from. The NIC returns there unless a user
    has moved it since.
    """
    origins = {(it.slot, it.here): it for it in source.site.networks} if source.site else {}

    def translate(slot: int, there: str) -> NicNetworks:
        origin = origins.get((slot, there))
        if origin is not None and origin.is_mapped and own.has_run:
            return NicNetworks(slot, origin.there, there, is_mapped=False)
        return NicNetworks(slot, mapped.get(there, origin.there if origin else there), there, is_mapped=True)

    return tuple(translate(nic.slot, network_of(nic.network)) for nic in nics_of(source))


def inverse(mapped: Mapping[str, str]) -> dict[str, str]:
    """Return the map for the other site, without the names that several of its own are mapped to."""
    targets = list(mapped.values())
    return {here: there for there, here in mapped.items() if targets.count(here) == 1}
