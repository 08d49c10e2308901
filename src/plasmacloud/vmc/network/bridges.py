"""Bridges of this host, and the interfaces through which cards of VMs are on them.

Such an interface (a *tap*) has to be there, and on its bridge, before QEMU opens it. Making one takes the right to
administer the network (CAP_NET_ADMIN). All of this is done with the ioctls of netdevice(7) and of Linux's tun driver.
"""

import ctypes
import fcntl
import functools
import os
import socket
import struct
from typing import Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.common.network_model.interfaces import interfaces, shield_host
from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE

_TUN: Final = "/dev/net/tun"
_TUNSETIFF, _TUNSETPERSIST = 0x400454CA, 0x400454CB
_TAP: Final = 0x0002 | 0x1000  # IFF_TAP, IFF_NO_PI
_SIOCGIFFLAGS, _SIOCSIFFLAGS, _IFF_UP = 0x8913, 0x8914, 0x1
_SIOCGIFMTU, _SIOCSIFMTU = 0x8921, 0x8922
_SIOCBRADDIF: Final = 0x89A2
_SIOCETHTOOL, _ETHTOOL_GDRVINFO = 0x8946, 3
_DRIVER_INFO_BYTES: Final = 256  # struct ethtool_drvinfo has fewer

_FLAGS = struct.Struct("16sH22x")  # struct ifreq with what the calls use of it
_NUMBER = struct.Struct("16si20x")


def usable_bridges() -> tuple[str, ...]:
    """On which this process can put cards."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        found = tuple(sorted(name for _, name in socket.if_nameindex() if _is_bridge(control, name)))
    return found if found and _may_make_taps() else ()


def has_ovn() -> bool:
    """Whether this process can put cards on OVN."""
    return INTEGRATION_BRIDGE in interfaces() and _may_make_taps()


def _is_bridge(control: socket.socket, name: str) -> bool:
    info = ctypes.create_string_buffer(_ETHTOOL_GDRVINFO.to_bytes(4, "little"), _DRIVER_INFO_BYTES)
    request = struct.pack("16sP16x", name.encode(), ctypes.addressof(info))
    try:
        fcntl.ioctl(control, _SIOCETHTOOL, request)
    except OSError:
        return False
    return info.raw[4:36].rstrip(b"\0") == b"bridge"


@functools.cache
def _may_make_taps() -> bool:
    """Found out by making one, which goes at once."""
    try:
        os.close(open_tap("plasma%d"))
    except OSError:
        return False
    return True


def open_tap(name: str) -> int:
    """The interface is made if it is not there, and goes with the descriptor if it is not to stay."""
    tap = os.open(_TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(tap, _TUNSETIFF, _FLAGS.pack(name.encode(), _TAP))
    except OSError:
        os.close(tap)
        raise
    return tap


def set_up(control: socket.socket, name: str) -> None:
    """Let an interface send and receive."""
    flags = _FLAGS.unpack(fcntl.ioctl(control, _SIOCGIFFLAGS, _FLAGS.pack(name.encode(), 0)))[1]
    fcntl.ioctl(control, _SIOCSIFFLAGS, _FLAGS.pack(name.encode(), flags | _IFF_UP))


def add_tap(name: str, bridge: str) -> None:
    """A new interface, which stays until `remove_tap`. Without a bridge, PrismNet plugs it in. Raises `ConfigError`."""
    try:
        remove_tap(name)  # it may be on another bridge
        tap = open_tap(name)
        try:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
                if bridge:
                    frame_bytes = _NUMBER.unpack(fcntl.ioctl(control, _SIOCGIFMTU, _NUMBER.pack(bridge.encode(), 0)))[1]
                    fcntl.ioctl(control, _SIOCSIFMTU, _NUMBER.pack(name.encode(), frame_bytes))
                    fcntl.ioctl(control, _SIOCBRADDIF, _NUMBER.pack(bridge.encode(), socket.if_nametoindex(name)))
                else:
                    shield_host(name)
                set_up(control, name)
            fcntl.ioctl(tap, _TUNSETPERSIST, 1)
        finally:
            os.close(tap)
    except OSError as error:
        raise ConfigError(
            f"its card cannot be put on the bridge {bridge or INTEGRATION_BRIDGE}: {error.strerror}"
        ) from error


def remove_tap(name: str) -> None:
    """Does nothing if there is none. Raises `OSError` while QEMU has it open."""
    if name in (there for _, there in socket.if_nameindex()):
        tap = open_tap(name)
        try:
            fcntl.ioctl(tap, _TUNSETPERSIST, 0)
        finally:
            os.close(tap)
