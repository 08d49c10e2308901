"""A test network that can be partitioned: network namespaces where the kernel allows them, otherwise loopback proxies.

Both implement `Network`, so a scenario specifies what to cut without knowing the mechanism.
"""

from plasmacloud.sandbox.network.base import DirectedLink, Network, Stopped, both, isolate
from plasmacloud.sandbox.network.selection import MECHANISMS, NAMESPACES, PROXIES, choose, make_network

__all__ = [
    "MECHANISMS",
    "NAMESPACES",
    "PROXIES",
    "DirectedLink",
    "Network",
    "Stopped",
    "both",
    "choose",
    "isolate",
    "make_network",
]
