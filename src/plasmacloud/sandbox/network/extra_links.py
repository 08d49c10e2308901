"""Further networks between simulated machines, and faults of single switch ports."""

from plasmacloud.sandbox.network.machines import Machines
from plasmacloud.sandbox.network.namespaces import SWITCH

_TABLE = "plasma_links"


class ExtraLinks:
    """Numbered networks, each with its own bridge and subnet. Network 0 is the one that all hosts already have.

    A host loses its further interfaces when it loses power. Methods raise `ConfigError`.
    """

    def __init__(self, network: Machines) -> None:
        self._network = network

    def address(self, host: str, link: int) -> str:
        return f"10.77.{link}.{self._number(host)}"

    def add(self, link: int) -> None:
        """Connect all hosts to a new network."""
        run = self._network.run_in_network
        run(SWITCH, f"ip link add br{link} up type bridge")
        for host in self._network.hosts:
            peer = f"peer name eth{link} netns {self._network.pid(host)}"
            run(SWITCH, f"ip link add {self._port(host, link)} master br{link} up type veth {peer}")
            run(host, f"ip link set eth{link} gso_max_segs 1 up")  # Unsegmented packets would ignore the port's MTU.
            run(host, f"ip address add {self.address(host, link)}/24 dev eth{link}")

    def set_port(self, host: str, link: int, setting: str) -> None:
        """Change a host's switch port with a setting of ``ip link``, such as ``down`` or ``mtu 1000``."""
        self._network.run_in_network(SWITCH, f"ip link set {self._port(host, link)} {setting}")

    def drop(self, link: int, *, src: str = "", dst: str = "", percent: int = 100) -> None:
        """Make a switch drop frames without a loss of carrier. An empty host means all hosts."""
        rule = f'iifname "{self._port(src, link)}" oifname "{self._port(dst, link)}"'
        rule += f" numgen random mod 100 < {percent}" if percent < 100 else ""
        chain = f"type filter hook forward priority 1; {rule} drop;"
        self._network.run_in_network(SWITCH, f"nft 'table bridge {_TABLE} {{ chain faults {{ {chain} }}; }}'")

    def stop_dropping(self) -> None:
        self._network.run_in_network(SWITCH, f"nft 'add table bridge {_TABLE}; delete table bridge {_TABLE}'")

    def _number(self, host: str) -> int:
        return 1 + self._network.hosts.index(host)

    def _port(self, host: str, link: int) -> str:
        return f"{f'l{link}' if link else ''}v{self._number(host) if host else '*'}"
