"""Keeps the kernel's detours in line with the verdicts on the peers.

Detours outlive the process, and one is changed only on evidence, so a restart of the role interrupts no traffic.
"""

import contextlib

from plasmacloud.base.logging import get_logger
from plasmacloud.cluster.links import routes
from plasmacloud.cluster.links.interfaces import filter_problem
from plasmacloud.cluster.links.model import Addresses, Network
from plasmacloud.cluster.links.peer import Peer

log = get_logger("links")


class Detours:
    """The detours of a machine that has several addresses."""

    def __init__(self, own: Addresses) -> None:
        self._own = own
        self._carriers: dict[tuple[str, Network], Network] = {}
        self._errors: dict[tuple[str, Network], str] = {}
        self._host_problem = ""

    @property
    def problem(self) -> str:
        """Why detours do not work, or an empty string."""
        return self._host_problem or next(iter(self._errors.values()), "")

    def in_use(self, peer: str, network: Network) -> Network | None:
        """Return the other network to which a peer's traffic has been moved, if any."""
        carrier = self._carriers.get((peer, network))
        return None if carrier is network or self._host_problem else carrier

    def check_host(self) -> None:
        """Install the rule, which a network manager may have removed, and check the kernel's settings."""
        try:
            routes.add_rule()
            self._host_problem = filter_problem(self._own.values())
        except OSError as error:
            self._host_problem = f"adding a routing rule failed ({error.strerror})"

    def apply(self, peer: Peer, addresses: Addresses) -> None:
        """Route a peer's traffic. Detours are written each time, since they vanish when an interface goes down."""
        for network, carrier in peer.carriers.items():
            key = peer.name, network
            previous = self._carriers.pop(key, None)
            try:
                if carrier is not network:
                    routes.set_detour(addresses[network], addresses[carrier], self._own[network])
                elif previous is not network:
                    routes.remove_detour(addresses[network])
            except OSError as error:
                self._errors[key] = f"routing {addresses[network]} via {addresses[carrier]} failed ({error.strerror})"
                continue
            self._errors.pop(key, None)
            self._carriers[key] = carrier
            if carrier is not (previous or network):
                if any(fault.network is (previous or network) for fault in peer.faults):
                    routes.drop_queued_packets(addresses[previous or network])
                log.warning("traffic switched networks", peer=peer.name, traffic=network.value, via=carrier.value)

    def forget(self, peer: str, addresses: Addresses) -> None:
        """Remove the detours to a peer that has left or has other addresses now."""
        for network, address in addresses.items():
            self._carriers.pop((peer, network), None)
            self._errors.pop((peer, network), None)
            with contextlib.suppress(OSError):
                routes.remove_detour(address)
