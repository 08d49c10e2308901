"""The network interfaces of a simulated host, and the Ethernet on which its agent's beacons travel."""

import asyncio
from collections.abc import Callable, Sequence

from plasmacloud.base.network_links import Link
from plasmacloud.sim.kernel import Machine, Process, current_process
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.vmc.host.checks.beacons import TICK_S, Beacons

_BOND = 9


class Interfaces:
    """``nics`` are those that have a carrier. Each has an address of its own, unless the host ``is_bonded``."""

    def __init__(self, machine: Machine) -> None:
        self.nics: tuple[str, ...] = ("eno1",)
        self.is_bonded = False
        self.is_firewalled = False
        """Whether a firewall causes the machine's cuts in the network, so that beacons still pass."""
        self._machine = machine
        self._agent: tuple[Process, Beacons, Callable[[], None]] | None = None

    def links(self) -> list[Link]:
        nics = [Link(number, name, master=_BOND * self.is_bonded) for number, name in enumerate(self.nics, 1)]
        return [*nics, Link(_BOND, "bond0", "bond")] if self.is_bonded else nics

    def addresses(self) -> dict[str, int]:
        """Return the number of each address's interface."""
        numbers = [_BOND] if self.is_bonded else range(1, len(self.nics) + 1)
        return {f"{self._machine.address}{'.second' * index}": number for index, number in enumerate(numbers)}

    def take_down(self) -> None:
        """Tell the agent that its first interface is set down, while the others still work."""
        if self._is_listening() and self._agent and len(self.addresses()) > 1:
            self._agent[1].note_reconfiguration(self._machine.monotonic())
            self._agent[2]()

    async def exchange_beacons(
        self, everyone: Sequence["Interfaces"], beacons: Beacons, lacks_lease: Callable[[], bool]
    ) -> None:
        """Stand in for the agent's thread. Timers outside any process are much cheaper, and draw no random numbers."""
        process, machine = current_process(), self._machine

        def send() -> None:
            if frame := beacons.due(machine.monotonic(), lacks_lease=lacks_lease()):
                for other in everyone:
                    other._receive(frame, self, len(beacons.interfaces))

        def tick() -> None:
            if process.is_alive:
                machine.kernel.world.after(int(TICK_S * NS_PER_S), tick)
                if not process.is_paused:
                    send()

        self._agent = process, beacons, send
        machine.kernel.world.after(0, tick)
        await asyncio.Event().wait()

    def _is_listening(self) -> bool:
        return self._agent is not None and self._agent[0].is_alive and not self._agent[0].is_paused

    def _receive(self, frame: bytes, sender: "Interfaces", links: int) -> None:
        is_cut = self._machine.kernel.network.is_cut(sender._machine, self._machine)
        if self._is_listening() and self._agent and (not is_cut or sender.is_firewalled or self.is_firewalled):
            for number in list(self.addresses().values())[: min(links, len(sender.addresses()))]:
                self._agent[1].receive(frame, number, self._machine.monotonic())
