"""Lists the network interfaces through rtnetlink(7), because ``/sys/class/net`` may show another network namespace."""

import socket
import struct
from typing import Final, NamedTuple

from plasmacloud.base import netlink

_LINK: Final = struct.Struct("BxHiII")  # struct ifinfomsg
_RTM_GETLINK: Final = 18
_IFLA_IFNAME, _IFLA_LINK, _IFLA_MASTER, _IFLA_LINKINFO, _IFLA_LINK_NETNSID, _IFLA_INFO_KIND = 3, 5, 10, 18, 37, 1
_IFLA_INFO_DATA, _IFLA_BR_VLAN_FILTERING = 2, 7
_IFF_UP, _IFF_LOWER_UP = 0x1, 0x10000


class Link(NamedTuple):
    """A network interface. ``master`` is the ``number`` of its bridge or bond, or 0."""

    number: int
    name: str
    kind: str = ""
    master: int = 0
    up: bool = True
    carrier: bool = True
    filters_vlans: bool = False
    settings: bytes = b""  # the netlink attributes that are specific to its kind
    parent: int = 0  # the ``number`` of the interface below a VLAN, if that is in this network namespace


def read_links() -> list[Link]:
    """Return all network interfaces. Raises `OSError`."""
    return list(map(_parse_link, netlink.request(socket.NETLINK_ROUTE, _RTM_GETLINK, bytes(_LINK.size), dump=True)))


def _parse_link(message: bytes) -> Link:
    _, _, number, flags, _ = _LINK.unpack_from(message)
    attributes = netlink.attributes(message[_LINK.size :])
    info = netlink.attributes(attributes.get(_IFLA_LINKINFO, b""))
    kind = info.get(_IFLA_INFO_KIND, b"")
    bridge_settings = netlink.attributes(info.get(_IFLA_INFO_DATA, b"")) if kind == b"bridge\0" else {}
    return Link(
        number=number,
        name=attributes[_IFLA_IFNAME].rstrip(b"\0").decode(errors="replace"),
        kind=kind.rstrip(b"\0").decode(errors="replace"),
        master=struct.unpack("I", attributes.get(_IFLA_MASTER, bytes(4)))[0],
        up=bool(flags & _IFF_UP),
        carrier=bool(flags & _IFF_LOWER_UP),
        settings=info.get(_IFLA_INFO_DATA, b""),
        parent=0 if _IFLA_LINK_NETNSID in attributes else struct.unpack("I", attributes.get(_IFLA_LINK, bytes(4)))[0],
        filters_vlans=any(bridge_settings.get(_IFLA_BR_VLAN_FILTERING, b"")),
    )
