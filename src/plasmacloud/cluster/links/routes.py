"""Detours: IPv4 host routes in a routing table of their own, written through rtnetlink(7). All calls raise `OSError`.

One rule sends everything except the probes through that table, so the probes keep testing the failed link. The calls
start no process and read no file, because a failover must not wait for the CPU or the system disk. They equal::

    ip rule add priority 7350 not ipproto udp dport 7350 table 7350
    ip route replace DESTINATION via GATEWAY src SOURCE table 7350
"""

import contextlib
import os
import socket
import struct
from typing import Final

from plasmacloud.cluster.links.model import PROBE_PORT

TABLE: Final = 7350
_HEADER: Final = struct.Struct("IHHII")  # struct nlmsghdr
_MESSAGE: Final = struct.Struct("8BI")  # struct rtmsg, and struct fib_rule_hdr
_NEIGHBOUR: Final = struct.Struct("Bi4x")  # struct ndmsg
_RTM_DELNEIGH, _NDA_DST = 29, 1
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_NEWRULE, _RTM_DELRULE = 24, 25, 32, 33
_NLM_F_REQUEST, _NLM_F_ACK, _NLM_F_REPLACE, _NLM_F_EXCL, _NLM_F_CREATE = 0x1, 0x4, 0x100, 0x200, 0x400
_RTA_DST, _RTA_GATEWAY, _RTA_PREFSRC, _RTA_TABLE = 1, 5, 7, 15
_FRA_PRIORITY, _FRA_TABLE, _FRA_IP_PROTO, _FRA_DPORT_RANGE = 6, 15, 22, 24
_RTPROT_STATIC, _RTN_UNICAST, _FR_ACT_TO_TBL, _FIB_RULE_INVERT = 4, 1, 1, 2


def add_rule() -> None:
    with contextlib.suppress(FileExistsError):
        _request(_RTM_NEWRULE, _NLM_F_CREATE | _NLM_F_EXCL, _rule())


def remove_rule() -> None:
    """Make all detours ineffective."""
    with contextlib.suppress(FileNotFoundError):
        _request(_RTM_DELRULE, 0, _rule())


def set_detour(destination: str, gateway: str, source: str) -> None:
    """Route to ``destination`` through ``gateway``. New connections use ``source``, so they outlive the detour."""
    hop = _attribute(_RTA_GATEWAY, socket.inet_aton(gateway)) + _attribute(_RTA_PREFSRC, socket.inet_aton(source))
    _request(_RTM_NEWROUTE, _NLM_F_CREATE | _NLM_F_REPLACE, _route(destination) + hop)


def drop_queued_packets(destination: str) -> None:
    """Delete the ARP entries of an address, together with the packets that wait for its resolution.

    After a loss of carrier, packets wait there for three seconds. TCP does not retransmit a segment that is still
    queued on its own machine, so its connection would ignore a new route for as long as a lease lasts.
    """
    address = _attribute(_NDA_DST, socket.inet_aton(destination))
    for index, _ in socket.if_nameindex():
        with contextlib.suppress(OSError):  # Most interfaces have no such entry.
            _request(_RTM_DELNEIGH, 0, _NEIGHBOUR.pack(socket.AF_INET, index) + address)


def remove_detour(destination: str) -> None:
    with contextlib.suppress(ProcessLookupError):  # ESRCH: there is no such route
        _request(_RTM_DELROUTE, 0, _route(destination))


def _rule() -> bytes:
    return (
        _MESSAGE.pack(socket.AF_INET, 0, 0, 0, 0, 0, 0, _FR_ACT_TO_TBL, _FIB_RULE_INVERT)
        + _attribute(_FRA_PRIORITY, struct.pack("I", TABLE))
        + _attribute(_FRA_TABLE, struct.pack("I", TABLE))
        + _attribute(_FRA_IP_PROTO, bytes([socket.IPPROTO_UDP]))
        + _attribute(_FRA_DPORT_RANGE, struct.pack("HH", PROBE_PORT, PROBE_PORT))
    )


def _route(destination: str) -> bytes:
    return (
        _MESSAGE.pack(socket.AF_INET, 32, 0, 0, 0, _RTPROT_STATIC, 0, _RTN_UNICAST, 0)
        + _attribute(_RTA_TABLE, struct.pack("I", TABLE))
        + _attribute(_RTA_DST, socket.inet_aton(destination))
    )


def _attribute(kind: int, value: bytes) -> bytes:
    return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _request(kind: int, flags: int, body: bytes) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.send(_HEADER.pack(_HEADER.size + len(body), kind, _NLM_F_REQUEST | _NLM_F_ACK | flags, 1, 0) + body)
        (status,) = struct.unpack_from("i", netlink.recv(4096, socket.MSG_DONTWAIT), _HEADER.size)
    if status:
        raise OSError(-status, os.strerror(-status))
