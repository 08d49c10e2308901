"""Machines with three networks: management on eth0, tunnels on eth1 and the external network on eth2."""

import asyncio
import functools
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable
from typing import Final

from plasmacloud.base.system_tools import environment
from plasmacloud.common.network_model.state import Member
from plasmacloud.sandbox.network.base import DirectedLink
from plasmacloud.sandbox.network.machines import Machines, machines_problem
from plasmacloud.sandbox.network.namespaces import COMMAND_S, SWITCH, read_counters

OUTSIDE: Final = "outside"
OUTSIDE_ADDRESS: Final = "192.0.2.1"
GUESTS: Final = {"h1": "a", "h2": "b", "h3": "c"}
"""The guest of each host. A guest is a machine whose only link leads to its host's switch."""
_TABLE: Final = "plasma_data"
_PLAIN: Final = "import sys, plasmacloud.common.network_model.interfaces as it; it.switch_off_offloads(sys.argv[1])"


class Site(Machines):
    """The machines and their networks. `cut` partitions the management network and `cut_data` the tunnel network."""

    def tunnel_address(self, host: str) -> str:
        """Return the host's tunnel address in CIDR notation."""
        return f"10.78.0.{1 + self.hosts.index(host)}/24"

    async def _configure(self, machine: str, script: str) -> None:
        """Run a shell script on a machine. Raises `ConfigError` if it fails."""
        await asyncio.to_thread(self._run, machine, script)

    async def plug(self, guest: str, member: Member, gateway: str) -> None:
        """Connect a guest to its host with a veth pair and configure its address."""
        await self._configure(guest, "ip link del eth0 2>/dev/null || true")
        peer = f"peer name eth0 address {member.mac} netns {self.pid(guest)}"
        await self._configure(member.hosts[0], f"ip link add {member.interface} up type veth {peer}")
        route = f"ip route add default via {gateway}"
        await self._configure(
            guest,
            f"{_without_offloads('eth0')}; ip link set eth0 mtu 1442 up; "
            f"ip address add {member.address}/24 dev eth0; {route}",
        )

    async def cut_data(self, ways: Iterable[DirectedLink]) -> None:
        """Cut exactly these paths on the tunnel network, replacing any earlier cut."""
        rules = "".join(
            f'iifname "{self._port(way.src)}.1" oifname "{self._port(way.dst)}.1" counter drop '
            f'comment "{way.src}>{way.dst}"; '
            for way in ways
        )
        await self._drop(rules)

    async def cut_uplink(self, host: str) -> None:
        """Make the switch port of a host's uplink drop all frames but keep its carrier, replacing any earlier cut."""
        port = f"{self._port(host)}.2"
        await self._drop("".join(f'{side} "{port}" counter drop comment "{side}"; ' for side in ("iifname", "oifname")))

    async def _drop(self, rules: str) -> None:
        table = f"table bridge {_TABLE}"
        chain = f"chain cut {{ type filter hook forward priority 0; {rules}}}"
        await self._nft("-f", "-", script=f"add {table}\ndelete {table}\n{table} {{ {chain}; }}\n")

    async def stopped_data(self) -> int:
        """Return the number of frames dropped since the last cut."""
        return sum(
            each.packets for each in read_counters(await self._nft("-j", "list", "table", "bridge", _TABLE)).values()
        )

    def _connect(self, host: str) -> None:
        super()._connect(host)
        if host in GUESTS.values():
            return
        for number in (1, 2):
            port, mac = f"{self._port(host)}.{number}", f"02:00:00:00:{number:02x}:{1 + self.hosts.index(host):02x}"
            self._run(
                SWITCH,
                f"ip link add br{number} up type bridge 2>/dev/null || true; "
                f"ip link add {port} up master br{number} type veth "
                f"peer name eth{number} address {mac} netns {self.pid(host)}",
            )
        if host == OUTSIDE:
            self._run(
                host, f"{_without_offloads('eth2')}; ip link set eth2 up; ip address add {OUTSIDE_ADDRESS}/24 dev eth2"
            )

    def _disconnect(self, host: str) -> None:
        super()._disconnect(host)
        self._run(SWITCH, f"for n in 1 2; do ip link del {self._port(host)}.$n 2>/dev/null || true; done")


def _without_offloads(interface: str) -> str:
    return shlex.join((sys.executable, "-c", _PLAIN, interface))


def site_problem() -> str | None:
    """Return why OVN cannot be tested here, or None if it can."""
    if not all(
        shutil.which(each, path=environment()["PATH"]) for each in ("ovs-vswitchd", "ovn-northd", "ovn-controller")
    ):
        return "OVN is not installed (on Debian: apt-get install openvswitch-switch ovn-central ovn-host)"
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        return "the current user cannot open /dev/net/tun"
    return machines_problem()


@functools.cache
def ovn_version() -> str:
    """Return the OVN version, such as ``OVN 23.03.1``."""
    said = subprocess.run(
        ["ovn-northd", "--version"], capture_output=True, text=True, timeout=COMMAND_S, env=environment()
    )
    return f"OVN {said.stdout.split()[1]}"
