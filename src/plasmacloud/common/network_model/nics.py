"""A VM's place on a described network, as the ``segment`` of its records says it: ``ovn:lan:10.0.0.5/24``.

So the address is taken and given back together with the VM, and a generation keeps the one that it was started with.
"""

import hashlib
import re
from typing import Final, NamedTuple

INTERFACE_PREFIX: Final = "prism-"
"""An interface of a host whose name begins so is plugged into the logical port of the same name."""
VM_INTERFACE_PREFIX: Final = INTERFACE_PREFIX + "v"
INTEGRATION_BRIDGE: Final = "br-int"
_BYTE: Final = r"(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_CARD: Final = re.compile(rf"(ovn|socket):([a-z0-9-]+):({_BYTE}(?:\.{_BYTE}){{3}})/([12]?\d)", re.ASCII)


class Card(NamedTuple):
    """See `card_of`."""

    backend: str
    network: str
    address: str
    prefix_length: int

    def __str__(self) -> str:
        return f"{self.backend}:{self.network}:{self.address}/{self.prefix_length}"


def card_of(segment: str) -> Card | None:
    """None: it is on no described network."""
    found = _CARD.fullmatch(segment)
    return Card(found[1], found[2], found[3], int(found[4])) if found else None


def interface_address(segment: str) -> str:
    """Such as ``10.0.0.5/24``; empty: it is on no described network."""
    return f"{card.address}/{card.prefix_length}" if (card := card_of(segment)) else ""


def is_on_ovn(segment: str) -> bool:
    """Whether only a host with OVN can run it."""
    return segment.startswith("ovn:")


def mac_address(vm_uuid: str) -> str:
    """Of a VM's card, for good."""
    return ":".join(("52:54:00", vm_uuid[:2], vm_uuid[2:4], vm_uuid[4:6]))


def derived_mac(address: object) -> str:
    """Of what is no VM: it follows from the IP address, so nobody's ARP cache is ever wrong."""
    return "0a:50:" + ":".join(f"{int(part):02x}" for part in str(address).split("."))


def vm_interface(vm_uuid: str) -> str:
    """On its host."""
    return VM_INTERFACE_PREFIX + vm_uuid[:8]


def port_interface(name: str) -> str:
    """On its host, where names have 15 characters at most."""
    return f"{INTERFACE_PREFIX}p{hashlib.sha256(name.encode()).hexdigest()[:8]}"
