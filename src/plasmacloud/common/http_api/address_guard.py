"""Keeps a download that a caller has requested away from the server's own services and from metadata services.

The check sees the address of each socket, so it also covers redirects, other notations and changing DNS answers.
"""

import errno
import socket
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final

from plasmacloud.base.loop_socket import new_loop_socket

_EC2_METADATA: Final = ip_address("fd00:ec2::254")


def is_own(address: IPv4Address | IPv6Address) -> bool:
    """Ask the kernel whether this machine has the address. Connecting a UDP socket sends no packet."""
    with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        try:
            if address.version == 4:  # The source for a secondary address would otherwise be the primary one.
                probe.bind((str(address), 0))
            probe.connect((str(address), 9))
        except OSError as error:
            return error.errno not in (errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL)
        return ip_address(probe.getsockname()[0]) == address


def refusal(text: str, owns: Callable[[IPv4Address | IPv6Address], bool] = is_own) -> str:
    """Return why the server must not connect to an IP address, or an empty string."""
    address = ip_address(text)
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    if address.is_link_local or address == _EC2_METADATA:
        return f"the server does not download from the link-local address {address}"
    if address.is_loopback or address.is_unspecified or owns(address):
        return f"the server does not download from its own address {address}"
    return ""


def guarded_socket(info: tuple[int, int, int, str, tuple[Any, ...]]) -> socket.socket:
    """Create the socket for a result of ``getaddrinfo``. Raises `OSError` if its address is refused."""
    host = info[4][0]
    try:
        why = refusal(host)
    except ValueError:
        why = f"{host} is not an IP address in its usual notation"
    if why:
        raise OSError(errno.EACCES, why)
    return new_loop_socket(info)
