"""Detours: IPv4 host routes in a routing table of their own, written through rtnetlink(7). All calls raise `OSError`.

One rule sends everything except the probes through that table, so the probes keep testing the failed link. The calls
start no process and read no file, because a failover must not wait for the CPU or the system disk. They equal::

    ip rule add priority 7350 not ipproto udp dport 7350 table 7350
    ip route replace DESTINATION via GATEWAY src SOURCE table 7350
"""

import contextlib
import socket
import struct
from typing import Final

from plasmacloud.base.netlink import CREATE, EXCL, REPLACE, attribute, request
from plasmacloud.cluster.links.model import PROBE_PORT

TABLE: Final = 7350
_MESSAGE: Final = struct.Struct("8BI")  # struct rtmsg, and struct fib_rule_hdr
_NEIGHBOUR: Final = struct.Struct("Bi4x")  # struct ndmsg
_RTM_DELNEIGH, _NDA_DST = 29, 1
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_NEWRULE, _RTM_DELRULE = 24, 25, 32, 33
_RTA_DST, _RTA_GATEWAY, _RTA_PREFSRC, _RTA_TABLE = 1, 5, 7, 15
_FRA_PRIORITY, _FRA_TABLE, _FRA_IP_PROTO, _FRA_DPORT_RANGE = 6, 15, 22, 24
_RTPROT_STATIC, _RTN_UNICAST, _FR_ACT_TO_TBL, _FIB_RULE_INVERT = 4, 1, 1, 2


def add_rule() -> None:
    with contextlib.suppress(FileExistsError):
        request(socket.NETLINK_ROUTE, _RTM_NEWRULE, _rule(), flags=CREATE | EXCL)


def remove_rule() -> None:
    """Make all detours ineffective."""
    with contextlib.suppress(FileNotFoundError):
        request(socket.NETLINK_ROUTE, _RTM_DELRULE, _rule())


def set_detour(destination: str, gateway: str, source: str) -> None:
    """Route to ``destination`` through ``gateway``. New connections use ``source``, so they outlive the detour."""
    hop = attribute(_RTA_GATEWAY, socket.inet_aton(gateway)) + attribute(_RTA_PREFSRC, socket.inet_aton(source))
    request(socket.NETLINK_ROUTE, _RTM_NEWROUTE, _route(destination) + hop, flags=CREATE | REPLACE)


def drop_queued_packets(destination: str) -> None:
    """Delete the ARP entries of an address, together with the packets that wait for its resolution.

    After a loss of carrier, packets wait there for three seconds. TCP does not retransmit a segment that is still
    queued on its own machine, so its connection would ignore a new route for as long as a lease lasts.
    """
    address = attribute(_NDA_DST, socket.inet_aton(destination))
    for index, _ in socket.if_nameindex():
        with contextlib.suppress(OSError):  # Most interfaces have no such entry.
            request(socket.NETLINK_ROUTE, _RTM_DELNEIGH, _NEIGHBOUR.pack(socket.AF_INET, index) + address)


def remove_detour(destination: str) -> None:
    with contextlib.suppress(ProcessLookupError):  # ESRCH: there is no such route
        request(socket.NETLINK_ROUTE, _RTM_DELROUTE, _route(destination))


def _rule() -> bytes:
    return (
        _MESSAGE.pack(socket.AF_INET, 0, 0, 0, 0, 0, 0, _FR_ACT_TO_TBL, _FIB_RULE_INVERT)
        + attribute(_FRA_PRIORITY, struct.pack("I", TABLE))
        + attribute(_FRA_TABLE, struct.pack("I", TABLE))
        + attribute(_FRA_IP_PROTO, bytes([socket.IPPROTO_UDP]))
        + attribute(_FRA_DPORT_RANGE, struct.pack("HH", PROBE_PORT, PROBE_PORT))
    )


def _route(destination: str) -> bytes:
    return (
        _MESSAGE.pack(socket.AF_INET, 32, 0, 0, 0, _RTPROT_STATIC, 0, _RTN_UNICAST, 0)
        + attribute(_RTA_TABLE, struct.pack("I", TABLE))
        + attribute(_RTA_DST, socket.inet_aton(destination))
    )
