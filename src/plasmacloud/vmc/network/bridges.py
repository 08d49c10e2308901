"""The host's Linux bridges, and the TAP interfaces that attach VMs to them.

A TAP interface must exist and be on its bridge before QEMU opens it. Creating one needs CAP_NET_ADMIN. Everything but
VLANs is done with the ioctls of netdevice(7) and the Linux tun driver.
"""

import ctypes
import errno
import fcntl
import functools
import json
import os
import shutil
import socket
import struct
import subprocess
from typing import Final

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.programs import search_path
from plasmacloud.common.network_model.interfaces import interfaces, shield_host
from plasmacloud.common.network_model.nics import INTEGRATION_BRIDGE

_TUN: Final = "/dev/net/tun"
_TUNSETIFF, _TUNSETPERSIST = 0x400454CA, 0x400454CB
_TAP: Final = 0x0002 | 0x1000  # IFF_TAP, IFF_NO_PI
_IFF_MULTI_QUEUE: Final = 0x0100
_SIOCSIFHWADDR, _ARPHRD_ETHER = 0x8924, 1
_SIOCGIFFLAGS, _SIOCSIFFLAGS, _IFF_UP = 0x8913, 0x8914, 0x1
_SIOCGIFMTU, _SIOCSIFMTU = 0x8921, 0x8922
_SIOCBRADDIF: Final = 0x89A2
_SIOCETHTOOL, _ETHTOOL_GDRVINFO = 0x8946, 3
_DRIVER_INFO_BYTES: Final = 256  # larger than struct ethtool_drvinfo
_IPROUTE_S: Final = 10.0

_FLAGS = struct.Struct("16sH22x")  # struct ifreq with what the calls use of it
_NUMBER = struct.Struct("16si20x")
_ADDRESS = struct.Struct("16sH6s16x")


def usable_bridges() -> tuple[str, ...]:
    """Return the bridges to which this process can attach VMs."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        found = tuple(sorted(name for _, name in socket.if_nameindex() if _driver(control, name) == "bridge"))
    return found if found and _may_make_taps() else ()


def has_ovn() -> bool:
    """Return whether this process can attach VMs to OVN."""
    return INTEGRATION_BRIDGE in interfaces() and _may_make_taps()


def has_kernel_datapath() -> bool:
    """Return whether OVN's integration bridge is in the kernel. With the userspace datapath it is a TAP interface."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return _driver(control, INTEGRATION_BRIDGE) == "openvswitch"


def _driver(control: socket.socket, name: str) -> str:
    info = ctypes.create_string_buffer(_ETHTOOL_GDRVINFO.to_bytes(4, "little"), _DRIVER_INFO_BYTES)
    request = struct.pack("16sP16x", name.encode(), ctypes.addressof(info))
    try:
        fcntl.ioctl(control, _SIOCETHTOOL, request)
    except OSError:
        return ""
    return info.raw[4:36].rstrip(b"\0").decode(errors="replace")


@functools.cache
def _try_tap() -> None:
    """Create a temporary TAP interface. Only a success is cached, because the tun module may be loaded later."""
    os.close(open_tap("plasma%d"))


def _may_make_taps() -> bool:
    """Return whether TAP interfaces can be created."""
    try:
        _try_tap()
    except OSError:
        return False
    return True


def open_tap(name: str, *, multiqueue: bool = False) -> int:
    """Open or create a TAP interface. Unless made persistent, it disappears when the descriptor is closed."""
    tap = os.open(_TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(tap, _TUNSETIFF, _FLAGS.pack(name.encode(), _TAP | (_IFF_MULTI_QUEUE if multiqueue else 0)))
    except OSError:
        os.close(tap)
        raise
    return tap


def set_up(control: socket.socket, name: str) -> None:
    flags = _FLAGS.unpack(fcntl.ioctl(control, _SIOCGIFFLAGS, _FLAGS.pack(name.encode(), 0)))[1]
    fcntl.ioctl(control, _SIOCSIFFLAGS, _FLAGS.pack(name.encode(), flags | _IFF_UP))


def add_tap(name: str, bridge: str, *, multiqueue: bool = False) -> None:
    """Create a persistent TAP interface on ``bridge``. Without one, PrismNet attaches it. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot attach the VM's NIC to bridge {bridge or INTEGRATION_BRIDGE}"):
        remove_tap(name)  # it may be on another bridge
        tap = open_tap(name, multiqueue=multiqueue)
        try:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
                if bridge:
                    # A bridge without an address of its own takes the lowest of its ports', which must stay the host's.
                    fcntl.ioctl(control, _SIOCSIFHWADDR, _ADDRESS.pack(name.encode(), _ARPHRD_ETHER, _high_address()))
                    frame_bytes = _NUMBER.unpack(fcntl.ioctl(control, _SIOCGIFMTU, _NUMBER.pack(bridge.encode(), 0)))[1]
                    fcntl.ioctl(control, _SIOCSIFMTU, _NUMBER.pack(name.encode(), frame_bytes))
                    fcntl.ioctl(control, _SIOCBRADDIF, _NUMBER.pack(bridge.encode(), socket.if_nametoindex(name)))
                else:
                    shield_host(name)
                set_up(control, name)
            fcntl.ioctl(tap, _TUNSETPERSIST, 1)
        finally:
            os.close(tap)


def _high_address() -> bytes:
    return b"\xfe\xff" + os.urandom(4)


def add_vlan_tap(tap: str, bridge: str, vlan: int, *, multiqueue: bool = False) -> None:
    """Create a TAP interface as an access port of one VLAN on ``bridge``. Raises `ConfigError`."""
    default = default_vlan(bridge, vlan)
    add_tap(tap, bridge, multiqueue=multiqueue)
    set_access_vlan(tap, vlan, default)


def default_vlan(bridge: str, vlan: int) -> int:
    """Return the VLAN that the bridge gives to new ports, or 0. Raises `ConfigError` if it cannot provide ``vlan``."""
    (link,) = json.loads(iproute("ip", "-json", "-details", "link", "show", "dev", bridge))
    settings = link["linkinfo"]["info_data"]
    if not settings.get("vlan_filtering"):  # The bridge would accept the settings below, and ignore them.
        raise ConfigError(
            f"VLAN {vlan} needs a VLAN-aware bridge; enable it with `ip link set {bridge} type bridge vlan_filtering 1`"
        )
    return int(settings.get("vlan_default_pvid") or 0)


def set_access_vlan(tap: str, vlan: int, default: int) -> None:
    """Move a new port from its bridge's `default_vlan` to ``vlan``. Raises `ConfigError`."""
    if default:
        iproute("bridge", "vlan", "del", "dev", tap, "vid", str(default))
    iproute("bridge", "vlan", "add", "dev", tap, "vid", str(vlan), "pvid", "untagged")


def iproute(program: str, *arguments: str) -> str:
    """Run a program of iproute2, and return its output. Raises `ConfigError`."""
    path = shutil.which(program, path=search_path())
    if path is None:
        raise ConfigError(f"the program {program} is missing; install the package iproute2")
    with reported_as(ConfigError, f"cannot run {program}", OSError, subprocess.SubprocessError):
        done = subprocess.run([path, *arguments], capture_output=True, text=True, timeout=_IPROUTE_S, check=False)
    if done.returncode:
        raise ConfigError(f"`{program} {' '.join(arguments)}` failed: {done.stderr.strip()}")
    return done.stdout


def remove_tap(name: str) -> None:
    """Remove a TAP interface if it exists. Raises `OSError` while QEMU has it open."""
    if name not in interfaces():
        return
    try:
        tap = open_tap(name)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        tap = open_tap(name, multiqueue=True)
    try:
        fcntl.ioctl(tap, _TUNSETPERSIST, 0)
    finally:
        os.close(tap)
    if name in interfaces():  # A multiqueue interface can be opened while it is in use, and goes with its last queue.
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), name)
