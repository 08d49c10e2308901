"""Query and configure the host interfaces that Open vSwitch uses, through netdevice(7) and ethtool ioctls.

Errors are raised as `OSError`.
"""

import contextlib
import ctypes
import fcntl
import socket
import struct
from pathlib import Path
from typing import Final

_SIOCGIFFLAGS, _IFF_RUNNING = 0x8913, 0x40
_SIOCGIFADDR, _SIOCGIFMTU, _SIOCETHTOOL = 0x8915, 0x8921, 0x8946
_ETHTOOL_STXCSUM, _ETHTOOL_SGRO = 0x17, 0x2C
_SHIELD: Final = (("ipv4", "rp_filter", "1"), ("ipv4", "arp_ignore", "8"), ("ipv6", "disable_ipv6", "1"))


def _ask(name: str, request: int, pointer: int = 0) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return fcntl.ioctl(control, request, struct.pack("16sP16x", name.encode(), pointer))


def interfaces() -> dict[str, int]:
    """Return the index of each interface by name. A recreated interface gets a new index."""
    return {name: index for index, name in socket.if_nameindex()}


def has_carrier(name: str) -> bool:
    """Return whether the interface exists and its link is up. A tap's link is up while a process has it open."""
    try:
        return bool(struct.unpack_from("H", _ask(name, _SIOCGIFFLAGS), 16)[0] & _IFF_RUNNING)
    except OSError:
        return False


def address_on(name: str) -> str:
    """Return the interface's first IPv4 address, or "" if it has none or does not exist."""
    try:
        return socket.inet_ntoa(_ask(name, _SIOCGIFADDR)[20:24])
    except OSError:
        return ""


def mtu_of(name: str) -> int:
    """Return the interface's MTU, or 0 if it does not exist."""
    try:
        return int(struct.unpack_from("i", _ask(name, _SIOCGIFMTU), 16)[0])
    except OSError:
        return 0


def shield_host(name: str) -> None:
    """Make the kernel ignore packets on this interface, since a userspace switch only receives a copy of them.

    This relies on an interface without an address failing every reverse-path check.
    """
    for family, setting, value in _SHIELD:
        if Path("/proc/sys/net", family).exists():
            Path("/proc/sys/net", family, "conf", name, setting).write_text(value)


def switch_off_offloads(name: str) -> None:
    """Disable checksum offload and GRO where supported: a userspace switch cannot handle either."""
    for command in (_ETHTOOL_STXCSUM, _ETHTOOL_SGRO):
        value = ctypes.create_string_buffer(struct.pack("II", command, 0))
        with contextlib.suppress(OSError):
            _ask(name, _SIOCETHTOOL, ctypes.addressof(value))
