"""What a VM's card is on, as users say it, and as it is stored.

``none``, ``user``, the name of a network, or ``bridge:NAME``. Records have the first two in ``network`` and the others
in ``segment``: hosts that know of no networks can read these records, too. A network that is described in the store
gives each VM a `Card`, which stands there in place of its name.
"""

import re
import uuid
from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.nics import card_of, is_on_ovn, vm_interface
from plasmacloud.common.network_model.nics import mac_address as mac_address
from plasmacloud.vmc.network.dhcp import address_of

if TYPE_CHECKING:
    from plasmacloud.vmc.host.protocol import GuestView
    from plasmacloud.vmc.model.records import VmSpec

BRIDGE: Final = "bridge:"
_PATTERN: Final = r"^(bridge:[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}|[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)$"

NetworkName = Annotated[
    str,
    msgspec.Meta(
        pattern=_PATTERN,
        description="none; user: out through its host; bridge:NAME: a bridge of its host; else a network of VMs.",
    ),
]


class StoredNetwork(msgspec.Struct, frozen=True):
    """Both fields of a record."""

    network: Literal["none", "user"] = "none"
    segment: str = ""

    def __str__(self) -> str:
        return self.segment or self.network


def stored(network: str) -> StoredNetwork:
    """As records have it. Raises `ConfigError` for what is no network."""
    if re.fullmatch(_PATTERN, network) is None:
        raise ConfigError(
            f"{network!r} is no network",
            hint="none, user, bridge:NAME, or a name of up to 32 small letters, digits and hyphens",
        )
    match network:
        case "none" | "user":
            return StoredNetwork(network)
        case _:
            return StoredNetwork(segment=network)


def wanted_network(spec: "VmSpec") -> str:
    """What its user wants."""
    return network_of(spec.segment) or spec.network


def network_of(segment: str) -> str:
    """As users say it: without the address that a VM has on a described network."""
    return card.network if (card := card_of(segment)) else segment


def is_switched(segment: str) -> bool:
    """Whether its frames go through the switches of hosts, and not through a bridge or OVN."""
    return bool(segment) and not bridge_of(segment) and not is_on_ovn(segment)


def ip_address(spec: "VmSpec | GuestView") -> str:
    """That its guest gets by DHCP; nothing: it is on no network of VMs."""
    if card := card_of(spec.segment):
        return card.address
    if not is_switched(spec.segment):
        return ""
    return str(address_of(bytes.fromhex(mac_address(spec.uuid).replace(":", ""))) or "")


def new_uuid(taken: Collection[str]) -> str:
    """For a VM whose card has an address that no other has, of the VMs with the ``taken`` ones."""
    cards = {mac_address(each) for each in taken}
    while True:
        found = str(uuid.uuid4())
        card = mac_address(found)
        if card not in cards and address_of(bytes.fromhex(card.replace(":", ""))) is not None:
            return found


def tap_name(vm_uuid: str, segment: str = "") -> str:
    """The interface through which a VM's card is on a bridge, or on OVN."""
    return vm_interface(vm_uuid) if is_on_ovn(segment) else f"plasma-{vm_uuid[:8]}"


def bridge_of(segment: str) -> str:
    """The name of the host's bridge; nothing: it is no bridge."""
    return segment.removeprefix(BRIDGE) if segment.startswith(BRIDGE) else ""
