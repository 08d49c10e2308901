"""Warnings about a VM's networks that are valid, but probably not what the user meant."""

from collections.abc import Iterable, Iterator

from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.model.network_names import bridge_of, is_switched, lacking_vlan, nics_of, uses_switch
from plasmacloud.vmc.model.records import HostRecord, VmSpec


def network_warnings(before: VmSpec | None, spec: VmSpec, hosts: Iterable[HostRecord]) -> Iterator[str]:
    """Yield the warnings about what has changed. ``before`` is None for a new VM."""
    hosts = list(hosts)
    if before is None or nics_of(before) != nics_of(spec):
        yield from missing_bridge_warnings(spec, hosts)
    bridges = {bridge for host in hosts for bridge in host.bridges}
    known = {nic.network for nic in nics_of(before)} if before else set()
    for nic in (nic for nic in nics_of(spec) if nic.network not in known):
        if uses_switch(nic) and not parse_nic(nic.network) and (name := short_name(nic.network)) in bridges:
            yield f"{spec.name} joins the isolated VM network {name}; for the host bridge, write bridge:{name}"
    is_new_address = spec.static_address not in ("", before and before.static_address)
    if is_new_address and is_switched(spec.segment) and not parse_nic(spec.segment):
        yield "`plasma vm forward` and tcp:PORT checks reach a static address only on a network with a subnet"


def missing_bridge_warnings(spec: VmSpec, hosts: list[HostRecord]) -> Iterator[str]:
    """Yield a warning for each of the VM's bridges that not all hosts have, or have with its VLANs."""
    for bridge in sorted({bridge_of(nic.network) for nic in nics_of(spec)} - {""}):
        if lacking := sum(bridge not in host.bridges for host in hosts):
            yield f"{lacking} of {len(hosts)} hosts have no bridge {bridge}, and cannot run {spec.name}"
    if lacks := [lack for host in hosts if (lack := lacking_vlan(spec.segment, spec.devices, host.plain_bridges))]:
        yield f"{len(lacks)} of {len(hosts)} hosts cannot run {spec.name}, which {lacks[0]}"
