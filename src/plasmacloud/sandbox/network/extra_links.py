"""Further networks between simulated machines, and faults of single switch ports."""

from plasmacloud.sandbox.network.machines import Machines
from plasmacloud.sandbox.network.namespaces import SWITCH

_TABLE = "plasma_links"


class ExtraLinks:
    """Numbered networks, each with its own bridge and subnet. Network 0 is the one that all hosts already have.

    Methods raise `ConfigError`.
    """

    def __init__(self, network: Machines) -> None:
        self._network = network

    def address(self, host: str, link: int) -> str:
        return self._network.address_on(host, link)

    def add(self, link: int) -> None:
        """Connect all hosts to a new network."""
        self._network.add_network(link)

    def set_port(self, host: str, link: int, setting: str) -> None:
        """Change a host's switch port with a setting of ``ip link``, such as ``down`` or ``mtu 1000``."""
        self._network.set_ports([host], setting, link)

    def drop(self, link: int, *, src: str = "", dst: str = "", percent: int = 100) -> None:
        """Make a switch drop frames without a loss of carrier. An empty host means all hosts."""
        rule = f'iifname "{self._port(src, link)}" oifname "{self._port(dst, link)}"'
        rule += f" numgen random mod 100 < {percent}" if percent < 100 else ""
        chain = f"type filter hook forward priority 1; {rule} drop;"
        self._network.run_in_network(SWITCH, f"nft 'table bridge {_TABLE} {{ chain faults {{ {chain} }}; }}'")

    def stop_dropping(self) -> None:
        self._network.run_in_network(SWITCH, f"nft 'add table bridge {_TABLE}; delete table bridge {_TABLE}'")

    def _port(self, host: str, link: int) -> str:
        return self._network.port_on(host, link) if host else f"{f'l{link}' if link else ''}v*"
