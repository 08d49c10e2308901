"""Network names as users write them and as VM records store them.

A name is ``none``, ``user``, a network's name, or ``bridge:NAME``. Records keep the first two in ``network`` and the
others in ``segment``, so that hosts without network support can still read them. For a network defined in the store,
``segment`` holds the VM's `Nic` instead of the name.
"""

import re
import uuid
from collections.abc import Collection
from typing import Annotated, Final, Literal, Protocol

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import is_on_ovn, parse_nic, vm_interface
from plasmacloud.common.network_model.nics import mac_address as mac_address
from plasmacloud.vmc.model.guest_addresses import address_of
from plasmacloud.vmc.model.records import VmSpec

BRIDGE: Final = "bridge:"
_PATTERN: Final = r"^(bridge:[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}|[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)$"

NetworkName = Annotated[
    str,
    msgspec.Meta(
        pattern=_PATTERN,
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
    if re.fullmatch(_PATTERN, network) is None:
        raise ConfigError(
            f"{network!r} is not a valid network name",
            hint="use none, user, bridge:NAME, or a name of up to 32 lower-case letters, digits and hyphens",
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


def ip_address(spec: Attached) -> str:
    """Return the address that the guest gets by DHCP, or "" if it is not on a VM network."""
    if card := parse_nic(spec.segment):
        return card.address
    if not is_switched(spec.segment):
        return ""
    return str(address_of(bytes.fromhex(mac_address(spec.uuid).replace(":", ""))) or "")


def new_uuid(taken: Collection[str]) -> str:
    """Return a new VM UUID whose MAC address differs from those of the ``taken`` UUIDs."""
    cards = {mac_address(each) for each in taken}
    while True:
        found = str(uuid.uuid4())
        card = mac_address(found)
        if card not in cards and address_of(bytes.fromhex(card.replace(":", ""))) is not None:
            return found


def tap_name(vm_uuid: str, segment: str = "") -> str:
    """Return the name of the TAP interface that attaches a VM to a bridge or to OVN."""
    return vm_interface(vm_uuid) if is_on_ovn(segment) else f"plasma-{vm_uuid[:8]}"


def bridge_of(segment: str) -> str:
    """Return the bridge name in a segment, or "" if it is not a bridge."""
    return segment.removeprefix(BRIDGE) if segment.startswith(BRIDGE) else ""
