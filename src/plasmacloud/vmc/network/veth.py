"""A substitute for a TAP interface in a private network namespace: a veth pair with a packet socket on its far end."""

import socket
from typing import Final

from plasmacloud.base.netlink import CREATE, EXCL, attribute, request
from plasmacloud.common.network_model.interfaces import interfaces, switch_off_offloads
from plasmacloud.vmc.network.bridges import set_up

_IFINFOMSG_BYTES: Final = 16
_RTM_NEWLINK: Final = 16
_IFLA_IFNAME, _IFLA_LINKINFO, _IFLA_INFO_KIND = 3, 18, 1
_SOL_PACKET, _PACKET_IGNORE_OUTGOING = 263, 23
_ETH_P_ALL: Final = 3


def open_veth(name: str) -> int:
    """Create the interface ``name``, and return a descriptor that reads and writes its frames. Raises `OSError`.

    The interface lasts as long as the namespace, in which nothing else may create interfaces at the same time.
    """
    existing = {name, *interfaces()}
    _create_pair(name)
    (peer,) = interfaces().keys() - existing
    switch_off_offloads(name)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as frames:
        set_up(frames, peer)
        frames.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        frames.bind((peer, _ETH_P_ALL))
        return frames.detach()


def _create_pair(name: str) -> None:
    """Create a veth pair through rtnetlink(7). The kernel chooses the name of the peer."""
    body = bytes(_IFINFOMSG_BYTES) + attribute(_IFLA_IFNAME, name.encode() + b"\0")
    body += attribute(_IFLA_LINKINFO, attribute(_IFLA_INFO_KIND, b"veth\0"))
    try:
        request(socket.NETLINK_ROUTE, _RTM_NEWLINK, body, flags=CREATE | EXCL)
    except OSError as error:
        raise OSError(error.errno, f"cannot create a veth pair: {error.strerror or error}") from error
