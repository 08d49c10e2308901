"""Restores a TAP interface's place on its bridge. Restarting the host's network deletes and recreates bridges."""

import socket
import struct
import sys
from typing import Final, NamedTuple

from plasmacloud.base import netlink
from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.network.bridges import default_vlan, set_access_vlan

_RTM_GETLINK, _RTM_SETLINK = 18, 19
_IFLA_MTU, _IFLA_MASTER = 4, 10
_IFF_UP: Final = 1
_LINK: Final = struct.Struct("=4xiII")  # struct ifinfomsg: index, flags, and the mask of flags to change


class _Link(NamedTuple):
    number: int
    is_up: bool
    mtu: int
    master: int


def repair_tap(name: str, bridge_name: str, vlan: int) -> bool:
    """Restore the interface's bridge, VLAN and MTU. Return whether it changed. Raises `ConfigError` or `OSError`."""
    tap, bridge = _get(name), _get(bridge_name)
    if tap.master != bridge.number or not tap.is_up:
        # It comes up last, so no frame enters the wrong VLAN, and an interrupted repair is repeated.
        default = default_vlan(bridge_name, vlan) if vlan else 0
        _set(tap, {_IFLA_MASTER: 0, _IFLA_MTU: bridge.mtu}, up=False)
        _set(tap, {_IFLA_MASTER: bridge.number}, up=False)
        if vlan:
            set_access_vlan(name, vlan, default)
    elif tap.mtu >= bridge.mtu:  # Lowering it would keep a bridge that follows its smallest port from growing again.
        return False
    _set(tap, {_IFLA_MTU: bridge.mtu}, up=True)
    return True


def _get(name: str) -> _Link:
    try:
        number = socket.if_nametoindex(name)
    except OSError:
        raise ConfigError(f"the interface {name} does not exist") from None
    (reply,) = netlink.request(socket.NETLINK_ROUTE, _RTM_GETLINK, _LINK.pack(number, 0, 0))
    values = netlink.attributes(reply[_LINK.size :])
    mtu, master = (int.from_bytes(values.get(kind, b""), sys.byteorder) for kind in (_IFLA_MTU, _IFLA_MASTER))
    return _Link(number, bool(_LINK.unpack_from(reply)[1] & _IFF_UP), mtu, master)


def _set(link: _Link, values: dict[int, int], *, up: bool) -> None:
    body = _LINK.pack(link.number, _IFF_UP if up else 0, _IFF_UP)
    body += b"".join(struct.pack("=HHI", 8, kind, value) for kind, value in values.items())
    netlink.request(socket.NETLINK_ROUTE, _RTM_SETLINK, body)
