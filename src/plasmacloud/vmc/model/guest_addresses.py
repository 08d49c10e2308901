"""The IPv4 addresses of guests on a network without its own subnet.

The address is derived from the MAC address: ``52:54:00:aa:bb:cc`` gets ``10.aa.bb.cc``. So every host gives the same
answer, and it stays valid when the VM moves.
"""

import ipaddress
from typing import Final

VENDOR: Final = b"\x52\x54\x00"
"""The MAC address prefix of the NICs that are served."""
SERVER: Final = ipaddress.IPv4Address("10.255.255.254")
"""The source address of DHCP replies."""


def address_of(mac: bytes) -> ipaddress.IPv4Address | None:
    """Return the IP address for a MAC address, or None for another vendor prefix or a reserved address."""
    address = ipaddress.IPv4Address(b"\x0a" + mac[3:6])
    special = (ipaddress.IPv4Address("10.0.0.0"), SERVER, ipaddress.IPv4Address("10.255.255.255"))
    return None if mac[:3] != VENDOR or address in special else address
