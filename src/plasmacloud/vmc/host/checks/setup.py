"""Reads the `HostSetup`: the machine's memory and swap, and how fast its bonds and bridges recover from a failure."""

import contextlib
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base import netlink
from plasmacloud.base.network_links import Link, read_links
from plasmacloud.vmc.host.config import HostConfig
from plasmacloud.vmc.host.memory_reserve import physical_mib
from plasmacloud.vmc.model.records import HostSetup

_BOND_MODE, _BOND_MIIMON, _BOND_DOWNDELAY, _BOND_ARP_INTERVAL, _BOND_LACP_RATE, _BOND_MISSED_MAX = 1, 3, 5, 7, 21, 30
_BRIDGE_FORWARD_DELAY, _BRIDGE_MAX_AGE, _BRIDGE_STP_STATE = 1, 3, 5
_LACP_MODE: Final = 4
_KERNEL_STP: Final = 1
"""The kernel implements only the slow, original protocol. A daemon such as mstpd shows as another state."""
_IDLE_SWAP_MIB: Final = 256
"""Idle daemons account for this much swap."""


def read_setup(host: HostConfig) -> HostSetup:
    """Return the setup of this machine, without the parts that cannot be read."""
    swap_mib, used_mib, links = 0, 0, []
    with contextlib.suppress(OSError):
        areas = [line.split() for line in Path("/proc/swaps").read_bytes().splitlines()[1:]]
        swap_mib, used_mib = (sum(int(area[column]) for area in areas) >> 10 for column in (-3, -2))
    with contextlib.suppress(OSError):
        links = read_links()
    return HostSetup(
        physical_mib=physical_mib(),
        swap_mib=swap_mib,
        is_swapping=used_mib > _IDLE_SWAP_MIB,
        lease_s=host.lease_ttl_s,
        stop_timeout_s=host.stop_within_s,
        link_outages_s=dict(link_outages(links)),
    )


def _bond_failover_s(bond: Link) -> float | None:
    """Return how long a bond needs to leave a member that has lost its carrier, or None if it never does."""
    values = _settings(bond)
    if values[_BOND_MIIMON]:
        return (values[_BOND_MIIMON] + values[_BOND_DOWNDELAY]) / 1000
    return values[_BOND_ARP_INTERVAL] * (values.get(_BOND_MISSED_MAX, 2) + 1) / 1000 or None


def _settings(link: Link) -> dict[int, int]:
    raw = netlink.attributes(link.settings)
    return defaultdict(int, {key: int.from_bytes(value, sys.byteorder) for key, value in raw.items()})


def link_outages(links: Sequence[Link]) -> Iterator[tuple[str, float | None]]:
    """Yield `HostSetup.link_outages_s`. Bridges that connect only guests and containers are ignored."""
    with_uplink = {link.master for link in links if link.kind not in ("tun", "veth")}
    for link in links:
        if link.kind not in ("bond", "bridge") or not link.up or link.number not in with_uplink:
            continue
        values = _settings(link)
        if link.kind == "bridge":
            if values[_BRIDGE_STP_STATE] == _KERNEL_STP:  # A port ages out, listens and learns, in centiseconds.
                yield (
                    f"spanning tree on {link.name}",
                    (values[_BRIDGE_MAX_AGE] + 2 * values[_BRIDGE_FORWARD_DELAY]) / 100,
                )
            continue
        if values[_BOND_MODE] == _LACP_MODE:  # A switch that fails with its carrier up is dropped after three packets.
            rate, interval_s = ("fast", 1) if values[_BOND_LACP_RATE] else ("slow", 30)
            yield f"the {rate} LACP rate of {link.name}", 3.0 * interval_s
        monitor = "arp_interval of" if values[_BOND_ARP_INTERVAL] else "the lack of miimon on"
        yield f"{'miimon and downdelay of' if values[_BOND_MIIMON] else monitor} {link.name}", _bond_failover_s(link)
