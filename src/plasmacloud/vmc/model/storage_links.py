"""The state of the network between storage servers, from their reports in `DiskServer.links`. It does no I/O.

One bad link does not show which of its ends is at fault. Both ends therefore probe further servers and report all
results. The fault is with the server that has no working link, or lossy links to most machines. If the network
splits into groups, each server still has a working link, and none is blamed.
"""

from collections import defaultdict
from collections.abc import Mapping
from enum import StrEnum


class LinkState(StrEnum):
    OK = "ok"
    LOSSY = "lossy"
    DOWN = "down"


class StorageLinks:
    """Combines the ``reports`` of live servers. ``machines`` has the machine of each live server."""

    def __init__(self, reports: Mapping[str, Mapping[str, str]], machines: Mapping[str, str]) -> None:
        self._machines = machines
        self._links: dict[str, dict[str, str]] = defaultdict(dict)
        for server, report in reports.items():
            for peer, state in report.items():
                if server in machines and peer in machines and machines[server] != machines[peer]:
                    # A sender notices only the loss of its own packets, so the word of either end counts.
                    reverse = reports.get(peer, {}).get(server, state)
                    is_lossy = LinkState.LOSSY in (state, reverse)
                    self._links[server][peer] = LinkState.LOSSY if is_lossy else state
                    self._links[peer][server] = LinkState.LOSSY if is_lossy else reverse

    def machines(self, server: str, *states: LinkState) -> set[str]:
        """Return the machines to which a server has a link in one of these states."""
        return {self._machines[peer] for peer, state in self._links.get(server, {}).items() if state in states}

    def poorly_connected(self) -> frozenset[str]:
        """Return the servers that are to blame. That takes bad links to at least two machines."""
        return frozenset(filter(self._is_to_blame, self._links))

    def _is_to_blame(self, server: str) -> bool:
        working, lossy = self.machines(server, LinkState.OK), self.machines(server, LinkState.LOSSY)
        return len(lossy | self.machines(server, LinkState.DOWN)) > 1 and (not working or len(lossy) > len(working))

    def well_connected(self) -> frozenset[str]:
        """Return the other servers that are known to have a working link."""
        return frozenset(name for name in self._links if self.machines(name, LinkState.OK)) - self.poorly_connected()
