"""Interfaces of this host that belong to Open vSwitch, by the ioctls of netdevice(7) and ethtool. Raises `OSError`."""

import contextlib
import ctypes
import fcntl
import socket
import struct
from pathlib import Path
from typing import Final

_SIOCGIFFLAGS, _IFF_RUNNING = 0x8913, 0x40
_SIOCGIFADDR, _SIOCETHTOOL = 0x8915, 0x8946
_ETHTOOL_STXCSUM, _ETHTOOL_SGRO = 0x17, 0x2C
_SHIELD: Final = (("ipv4", "rp_filter", "1"), ("ipv4", "arp_ignore", "8"), ("ipv6", "disable_ipv6", "1"))


def _ask(name: str, request: int, pointer: int = 0) -> bytes:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return fcntl.ioctl(control, request, struct.pack("16sP16x", name.encode(), pointer))


def interfaces() -> dict[str, int]:
    """The index of each. One that was made anew has another."""
    return {name: index for index, name in socket.if_nameindex()}


def has_carrier(name: str) -> bool:
    """Whether it is there, and its cable is plugged in; of a tap, whether a process has it open."""
    try:
        return bool(struct.unpack_from("H", _ask(name, _SIOCGIFFLAGS), 16)[0] & _IFF_RUNNING)
    except OSError:
        return False


def address_on(name: str) -> str:
    """Its first IPv4 address, if it is there and has one."""
    try:
        return socket.inet_ntoa(_ask(name, _SIOCGIFADDR)[20:24])
    except OSError:
        return ""


def shield_host(name: str) -> None:
    """Have the kernel ignore what arrives there: a switch in user space only gets a copy.

    An interface without an address fails every check of the reverse path.
    """
    for family, setting, value in _SHIELD:
        if Path("/proc/sys/net", family).exists():
            Path("/proc/sys/net", family, "conf", name, setting).write_text(value)


def switch_off_offloads(name: str) -> None:
    """As far as it has them: a switch in user space takes neither merged frames nor unfinished checksums."""
    for command in (_ETHTOOL_STXCSUM, _ETHTOOL_SGRO):
        value = ctypes.create_string_buffer(struct.pack("II", command, 0))
        with contextlib.suppress(OSError):
            _ask(name, _SIOCETHTOOL, ctypes.addressof(value))
