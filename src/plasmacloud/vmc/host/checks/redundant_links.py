"""Finds the independent links over which this host can keep its lease, for `HostRecord.links`.

A host that loses one of two links withdraws it over the other. So if its record still lists two when its lease ends,
both fell silent within about a second, which the restart rule takes as evidence of death. Only separately probed
addresses count. A bond keeps using a member that has a carrier but forwards nothing, so one switch port can silence it.
"""

import asyncio
import socket
import struct
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from plasmacloud.base import netlink
from plasmacloud.base.address import is_loopback
from plasmacloud.base.logging import get_logger
from plasmacloud.base.network_links import Link, read_links
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import Client
from plasmacloud.control.working_links import WORKING_LINKS, decode_working_links
from plasmacloud.vmc.host.checks.beacons import Beacons
from plasmacloud.vmc.model.records import HostLinks

_POLL_S: Final = 1.0
_CONFIRM_S: Final = 0.25
"""The links of a machine that loses its power do not all fail in the same millisecond."""
_ADDRESS: Final = struct.Struct("BBBBI")  # struct ifaddrmsg
_RTM_GETADDR: Final = 22
_IFA_ADDRESS, _IFA_LOCAL = 1, 2
_NICS: Final = ("", "bond", "veth", "dsa", "ipoib")
"""The kinds of interface that have a cable of their own. Tunnels and Open vSwitch hide theirs, and so never count."""

log = get_logger("agent")


class LinkWatch:
    """Keeps ``links`` and the interfaces of the ``beacons`` current, and sets ``changed`` when ``links`` has changed.

    ``own`` has the address on which the host listens, followed by the one that it advertises.
    """

    def __init__(self, client: Client, host: str, own: Sequence[str], beacons: Beacons, changed: asyncio.Event) -> None:
        self._client, self._key, self._own, self._changed = client, WORKING_LINKS + host, own, changed
        self._beacons = beacons
        self._interfaces: dict[str, int] = {}  # by address; beacons continue on an interface that has lost it
        self.links = HostLinks()

    async def run(self) -> None:
        """Observe until cancelled. Raises `ClientError` if the initial read of the store fails."""
        async with self._client.mirror([WORKING_LINKS]) as mirror:
            seen = self.links
            while True:
                report = mirror.current.get(self._key)
                before, seen = seen, self._read(decode_working_links(report) if report else self._own[:1])
                if seen.are_redundant:
                    seen = replace(seen, segment=self._beacons.segment(time.monotonic()))
                if seen == before != self.links:
                    log.info("the host's working links have changed", nics=",".join(seen.nics), segment=seen.segment)
                    self.links = seen
                    self._changed.set()
                await asyncio.sleep(until_tick_s(_POLL_S) if seen == self.links else _CONFIRM_S)

    def _read(self, addresses: Sequence[str]) -> HostLinks:
        try:
            interfaces, links = read_addresses(), read_links()
        except OSError:
            return HostLinks()
        known = {*self._own, *addresses, *self._interfaces}
        self._interfaces |= {each: interfaces[each] for each in known & interfaces.keys() if not is_loopback(each)}
        working = working_links(addresses, interfaces, links)
        self._beacons.interfaces = numbers = frozenset(self._interfaces.values())
        self._beacons.watched = numbers | {link.number for link in links if link.name in working.nics}
        return working


def read_addresses() -> dict[str, int]:
    """Return the number of the interface of each IP address. Raises `OSError`."""
    interfaces = {}
    for message in netlink.request(socket.NETLINK_ROUTE, _RTM_GETADDR, bytes(_ADDRESS.size), dump=True):
        family, *_, number = _ADDRESS.unpack_from(message)
        attributes = netlink.attributes(message[_ADDRESS.size :])
        if family in (socket.AF_INET, socket.AF_INET6):
            interfaces[socket.inet_ntop(family, attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS])] = number
    return interfaces


def working_links(addresses: Sequence[str], interfaces: Mapping[str, int], links: Collection[Link]) -> HostLinks:
    """Return the NICs with a carrier below these addresses. Two addresses or VLANs on one NIC are one link."""
    used = [link for link in links if link.number in map(interfaces.get, addresses)]
    return HostLinks(tuple(sorted({nic for link in used for nic in _nics(link, links)})), tuple(addresses))


def _nics(link: Link, links: Collection[Link]) -> set[str]:
    if not (link.up and link.carrier):
        return set()
    if link.kind == "bridge":  # Its veth ports lead to containers, unless it has no others.
        ports = [each for each in links if each.master == link.number and each.kind != "tun"]
        below = [each for each in ports if each.kind != "veth"] or ports
        if len(below) > 1:  # Nothing shows that these ports can replace each other.
            return {link.name}
    elif link.kind in ("vlan", "macvlan", "ipvlan"):
        below = [each for each in links if each.number == link.parent != link.number]
    else:
        return {link.name} if link.kind in _NICS else set()
    return {nic for each in below for nic in _nics(each, links)}
