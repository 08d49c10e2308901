"""Checks that the host's bridges exist and that their uplinks have a carrier.

The links come from rtnetlink(7), because ``/sys/class/net`` may show another network namespace.
"""

import socket
import struct
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from plasmacloud.base import netlink
from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.model.host_health import BRIDGE, UPLINK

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


def plain_bridges() -> tuple[str, ...]:
    """Return the bridges that are known not to filter VLANs."""
    try:
        return tuple(sorted(link.name for link in read_links() if link.kind == "bridge" and not link.filters_vlans))
    except OSError:
        return ()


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


class UplinkCheck:
    """Every port of a bridge other than a TAP interface is an uplink. A bridge that never had one is host-only.

    ``in_use`` returns the bridges of the host's guests.
    """

    def __init__(self, in_use: Callable[[], Iterable[str]], links: Callable[[], Iterable[Link]] = read_links) -> None:
        self._in_use = in_use
        self._links = links
        self._had_uplink: set[str] = set()

    def __call__(self) -> list[Condition]:
        links, in_use = list(self._links()), set(self._in_use())
        bridges = {link.name: link for link in links if link.kind == "bridge"}
        self._had_uplink &= bridges.keys() | in_use
        problems = {(BRIDGE, name): f"has lost the bridge {name}" for name in in_use - bridges.keys()}
        for name, bridge in bridges.items():
            uplinks = [link for link in links if link.master == bridge.number and link.kind != "tun"]
            if any(link.kind != "veth" for link in uplinks):  # The ports of containers come and go.
                self._had_uplink.add(name)
            if (uplinks or name in self._had_uplink) and (problem := _problem(bridge, uplinks)):
                problems[UPLINK, name] = f"has no working uplink on the bridge {name}: {problem}"
        return [
            Condition(kind=kind, subject=name, message=message, effect=Effect.MIGRATE)
            for (kind, name), message in problems.items()
        ]


def _problem(bridge: Link, uplinks: list[Link]) -> str:
    if not bridge.up:
        return "the bridge is down"
    if not uplinks:
        return "its uplink was removed"
    if any(link.carrier for link in uplinks):
        return ""
    return f"there is no carrier on {', '.join(sorted(link.name for link in uplinks))}"
