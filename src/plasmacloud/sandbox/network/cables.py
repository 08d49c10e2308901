"""Unplugs the cables of simulated machines. Unlike a cut, this takes the carrier away, so the machine can notice it."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from plasmacloud.sandbox.network.machines import Machines

_KEEP_NEIGHBOURS: Final = "echo 0 > /proc/sys/net/ipv4/conf/eth0/arp_evict_nocarrier || true"
"""An installed machine has its address on a bridge, which keeps its ARP cache when the NIC loses its carrier.

That is the harder case: packets vanish without an error, so TCP backs off. The setting needs Linux 5.16.
"""


class _Counter(msgspec.Struct):
    packets: int


class _Statistics(msgspec.Struct):
    rx: _Counter


class _Nic(msgspec.Struct):
    """An entry of ``ip -json -statistics link``."""

    flags: list[str]
    stats64: _Statistics


class Unplugging(msgspec.Struct, frozen=True):
    """The proof of an interruption, as the machines' own NICs saw it. Times are CLOCK_MONOTONIC."""

    hosts: tuple[str, ...]
    began_ns: int
    ended_ns: int
    with_carrier: tuple[str, ...]
    frames: int
    """The number of frames that reached the hosts meanwhile."""

    @property
    def seconds(self) -> float:
        return (self.ended_ns - self.began_ns) / 1e9

    @property
    def landed(self) -> bool:
        return not self.with_carrier and not self.frames

    @property
    def text(self) -> str:
        carrier = f"{', '.join(self.with_carrier)} kept the carrier" if self.with_carrier else "had no carrier"
        return f"ip link: {', '.join(self.hosts)} {carrier} for {self.seconds:.1f} s, and received {self.frames} frames"


class Cables:
    """The cables of some hosts to network 0. Methods raise `ConfigError`.

    A host that loses its power meanwhile is left out, and boots with its cable plugged in.
    """

    def __init__(self, machines: Machines, hosts: Sequence[str]) -> None:
        self._machines, self._hosts = machines, tuple(hosts)
        self._began_ns = 0
        self._before: dict[str, _Nic] = {}

    async def unplug(self) -> int:
        """Take the switch ports down, and return the time just before, in nanoseconds."""
        for host in self._running():
            await asyncio.to_thread(self._machines.run_in_network, host, _KEEP_NEIGHBOURS)
        self._began_ns = time.monotonic_ns()
        await asyncio.to_thread(self._machines.set_ports, self._running(), "down")
        self._before = await asyncio.to_thread(self._read_nics)
        return self._began_ns

    async def plug(self) -> Unplugging:
        """Bring the switch ports up again, and return the proof of the whole interruption."""
        proof = await self.proof()
        await asyncio.to_thread(self._machines.set_ports, self._running(), "up")
        return proof

    async def proof(self) -> Unplugging:
        """Return the proof of the interruption so far."""
        after = await asyncio.to_thread(self._read_nics)
        with_carrier = {host for nics in (self._before, after) for host, nic in nics.items() if "LOWER_UP" in nic.flags}
        frames = sum(nic.stats64.rx.packets - self._before[host].stats64.rx.packets for host, nic in after.items())
        return Unplugging(self._hosts, self._began_ns, time.monotonic_ns(), tuple(sorted(with_carrier)), frames)

    def _running(self) -> list[str]:
        return [host for host in self._hosts if self._machines.running(host)]

    def _read_nics(self) -> dict[str, _Nic]:
        command = "ip -json -statistics link show eth0"
        listings = {host: self._machines.run_in_network(host, command) for host in self._running()}
        return {host: msgspec.json.decode(listing, type=list[_Nic])[0] for host, listing in listings.items()}
