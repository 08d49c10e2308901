"""A VM's NIC on a topology network, encoded in the ``segment`` field of its records: ``ovn:lan:10.0.0.5/24``.

Because the address is part of the VM's records, it is allocated and released with the VM, and each generation keeps the
address that it was started with.
"""

import hashlib
import re
from typing import Final, NamedTuple

INTERFACE_PREFIX: Final = "prism-"
"""A host interface with this prefix is plugged into the logical port of the same name."""
VM_INTERFACE_PREFIX: Final = INTERFACE_PREFIX + "v"
INTEGRATION_BRIDGE: Final = "br-int"
_BYTE: Final = r"(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)"
_SEGMENT: Final = re.compile(rf"(ovn|socket):([a-z0-9@-]+):({_BYTE}(?:\.{_BYTE}){{3}})/([12]?\d)", re.ASCII)


class Nic(NamedTuple):
    """A parsed ``segment``: a VM's attachment to a topology network."""

    backend: str
    network: str
    address: str
    prefix_length: int

    def __str__(self) -> str:
        return f"{self.backend}:{self.network}:{self.address}/{self.prefix_length}"


def parse_nic(segment: str) -> Nic | None:
    """Parse a segment. Return None if it does not refer to a topology network."""
    found = _SEGMENT.fullmatch(segment)
    return Nic(found[1], found[2], found[3], int(found[4])) if found else None


def interface_address(segment: str) -> str:
    """Return the segment's address, such as ``10.0.0.5/24``, or "" if it is not on a topology network."""
    return f"{card.address}/{card.prefix_length}" if (card := parse_nic(segment)) else ""


def is_on_ovn(segment: str) -> bool:
    """Return whether the segment is on an OVN network, and so needs a host that runs OVN."""
    return segment.startswith("ovn:")


def mac_address(vm_uuid: str) -> str:
    """Return the permanent MAC address of a VM's NIC."""
    return ":".join(("52:54:00", vm_uuid[:2], vm_uuid[2:4], vm_uuid[4:6]))


def derived_mac(address: object) -> str:
    """Derive the MAC address of a non-VM endpoint from its IP address, so that ARP caches never go stale."""
    return "0a:50:" + ":".join(f"{int(part):02x}" for part in str(address).split("."))


def vm_interface(vm_uuid: str) -> str:
    """Return the name of a VM's interface on its host."""
    return VM_INTERFACE_PREFIX + vm_uuid[:8]


def burst_bytes(limit_mbit: int) -> int:
    """Return how much a NIC with this limit may transfer at once: 20 ms of traffic, or one unsegmented frame."""
    return max(limit_mbit * 2500, 80 << 10)


def port_interface(name: str) -> str:
    """Return the name of a port's host interface, within Linux's limit of 15 characters."""
    return f"{INTERFACE_PREFIX}p{hashlib.sha256(name.encode()).hexdigest()[:8]}"
