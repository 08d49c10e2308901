"""Finds the subnets that contain an address, with one lookup for each prefix length in use."""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network


class SubnetIndex:
    """Names by subnet. Subnets may overlap, because topologies are looked at before they are validated."""

    def __init__(self, entries: Iterable[tuple[IPv4Network, str]]) -> None:
        self._by_mask: dict[int, dict[int, dict[str, None]]] = {}
        for subnet, name in entries:
            self._by_mask.setdefault(int(subnet.netmask), {}).setdefault(int(subnet.network_address), {})[name] = None

    def at(self, address: str) -> list[str]:
        """Return the names of the subnets that contain an address."""
        number = int(IPv4Address(address))
        return [name for mask, subnets in self._by_mask.items() for name in subnets.get(number & mask, ())]
