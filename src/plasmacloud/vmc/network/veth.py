"""A substitute for a TAP interface in a private network namespace: a veth pair with a packet socket on its far end."""

import os
import socket
import struct
from typing import Final

from plasmacloud.common.network_model.interfaces import interfaces, switch_off_offloads
from plasmacloud.vmc.network.bridges import set_up

_HEADER: Final = struct.Struct("IHHII")  # struct nlmsghdr
_IFINFOMSG_BYTES: Final = 16
_RTM_NEWLINK: Final = 16
_CREATE: Final = 0x1 | 0x4 | 0x200 | 0x400  # NLM_F_REQUEST, NLM_F_ACK, NLM_F_EXCL, NLM_F_CREATE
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
    body = bytes(_IFINFOMSG_BYTES) + _attribute(_IFLA_IFNAME, name.encode() + b"\0")
    body += _attribute(_IFLA_LINKINFO, _attribute(_IFLA_INFO_KIND, b"veth\0"))
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.send(_HEADER.pack(_HEADER.size + len(body), _RTM_NEWLINK, _CREATE, 1, 0) + body)
        (status,) = struct.unpack_from("i", netlink.recv(4096, socket.MSG_DONTWAIT), _HEADER.size)
    if status:
        raise OSError(-status, f"cannot create a veth pair: {os.strerror(-status)}")


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)
