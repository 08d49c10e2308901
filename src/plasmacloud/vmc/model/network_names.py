"""Network names as users write them and as VM records store them.

A name is ``none``, ``user``, a network's name, or ``bridge:NAME``. Records keep the first two in ``network`` and the
others in ``segment``, so that hosts without network support can still read them. For a network defined in the store,
``segment`` holds the VM's `Nic` instead of the name.
"""

import re
import uuid
from collections.abc import Collection, Container
from typing import Annotated, Final, Literal, Protocol

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.validation import pattern
from plasmacloud.common.network_model.nics import is_on_ovn, mac_address, parse_nic, vm_interface
from plasmacloud.identity.projects import SUFFIX_PATTERN
from plasmacloud.vmc.model.devices import Devices, Nic
from plasmacloud.vmc.model.guest_addresses import address_of
from plasmacloud.vmc.model.records import VmSpec

BRIDGE: Final = "bridge:"
_PATTERN: Final = (
    r"^(bridge:[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}|[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?" + SUFFIX_PATTERN + ")$"
)
_ALLOWED: Final = "none, user, bridge:NAME, or a name of up to 32 lower-case letters, digits and hyphens"

NetworkName = Annotated[
    str,
    msgspec.Meta(
        pattern=pattern(_PATTERN, _ALLOWED),
        description="none, user (NAT through the host), bridge:NAME (a host bridge), or a VM network's name.",
    ),
]


class Attached(Protocol):
    """A VM's specification or a running guest, as far as its network is concerned."""

    @property
    def uuid(self) -> str: ...
    @property
    def segment(self) -> str: ...


class StoredNetwork(msgspec.Struct, frozen=True):
    """The two network fields of a VM record."""

    network: Literal["none", "user"] = "none"
    segment: str = ""

    def __str__(self) -> str:
        return self.segment or self.network


def stored(network: str) -> StoredNetwork:
    """Convert a network name to its stored form. Raises `ConfigError` if it is invalid."""
    if re.fullmatch(_PATTERN, network) is None or network.startswith(("none@", "user@")):
        raise ConfigError(
            f"{network!r} is not a valid network name",
            hint=f"use {_ALLOWED}",
        )
    match network:
        case "none" | "user":
            return StoredNetwork(network)
        case _:
            return StoredNetwork(segment=network)


def requested_network(spec: VmSpec) -> str:
    return network_of(spec.segment) or spec.network


def network_of(segment: str) -> str:
    """Return the network name in a segment, without the VM's address."""
    return card.network if (card := parse_nic(segment)) else segment


def is_switched(segment: str) -> bool:
    """Return whether the segment uses the hosts' virtual switches rather than a bridge or OVN."""
    return bool(segment) and not bridge_of(segment) and not is_on_ovn(segment)


def uses_switch(nic: Nic) -> bool:
    """Return whether a NIC is on a VM network."""
    return nic.network != "user" and is_switched(nic.network)


def ip_address(spec: Attached, mac: str = "") -> str:
    """Return the first NIC's static or DHCP address, or "" if it is unknown. ``mac`` is its fixed MAC address."""
    if isinstance(spec, VmSpec) and spec.static_address:
        return spec.static_address
    if card := parse_nic(spec.segment):
        return card.address
    if not is_switched(spec.segment):
        return ""
    return derived_address(mac or (spec.devices.mac if isinstance(spec, VmSpec) else "") or mac_address(spec.uuid))


def derived_address(mac: str) -> str:
    """Return the DHCP address of a NIC on a VM network without a subnet, or "" if it gets none."""
    return str(address_of(bytes.fromhex(mac.replace(":", ""))) or "")


def new_uuid(taken: Container[str]) -> str:
    """Return a new VM UUID whose MAC address is not among the ``taken`` ones."""
    while True:
        found = str(uuid.uuid4())
        card = mac_address(found)
        if card not in taken and address_of(bytes.fromhex(card.replace(":", ""))) is not None:
            return found


def nics_of(spec: VmSpec) -> tuple[Nic, ...]:
    """Return all NICs of a VM. The network of the first may be a segment with an address."""
    network = spec.segment or spec.network
    return (*([spec.devices.first_nic(network)] if network != "none" else []), *spec.devices.nics)


def lacking_for(devices: Devices, features: Collection[str], bridges: Collection[str], *, tunnels: bool) -> str:
    """Return what a host lacks for a VM's firmware, TPM and further NICs, or "" if it has everything."""
    for feature in devices.features:
        if feature not in features:
            return f"does not provide {feature}"
    for nic in devices.nics:
        if (bridge := bridge_of(nic.network)) and bridge not in bridges:
            return f"has no bridge {bridge}"
        if uses_switch(nic) and not tunnels:
            return f"has no tunnels to other hosts for the network {nic.network}"
    return ""


def lacking_vlan(segment: str, devices: Devices, plain_bridges: Collection[str]) -> str:
    """Describe a VLAN of a VM that a host cannot provide because of these bridges, or return "" if there is none."""
    for nic in (devices.first_nic(segment), *devices.nics) if plain_bridges else ():
        if nic.vlan and (bridge := bridge_of(nic.network)) in plain_bridges:
            return f"needs vlan_filtering on the bridge {bridge} for VLAN {nic.vlan}"
    return ""


def tap_name(vm_uuid: str, segment: str = "", slot: int = 0) -> str:
    """Return the name of the TAP interface that attaches a VM's NIC to a bridge or to OVN."""
    if slot:
        return f"plasm{slot}-{vm_uuid[:8]}"  # Linux allows 15 characters.
    return vm_interface(vm_uuid) if is_on_ovn(segment) else f"plasma-{vm_uuid[:8]}"


def bridge_of(segment: str) -> str:
    """Return the bridge name in a segment, or "" if it is not a bridge."""
    return segment.removeprefix(BRIDGE) if segment.startswith(BRIDGE) else ""
