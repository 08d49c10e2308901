"""The links between simulated machines, which delay and hold back traffic as TCP does."""

import random
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.sim.runtime.clock import World

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Machine

_RETRANSMIT_NS = 400_000_000


class Network:
    """The links between all machines. A packet takes between half of ``latency_ns`` and one and a half times that."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world, self.rng = world, rng
        self.latency_ns = 200_000
        self.stalled: list[Flow] = []
        self.losses: dict[Machine, float] = {}
        """The share of each machine's packets that need a retransmission."""
        self.mtus: dict[Machine, int] = {}
        """The size above which a machine's switch port drops packets, which blocks their connections."""
        self.rejecting: set[Machine] = set()
        """The machines whose firewalls refuse all new connections with other machines."""
        self._cuts: set[tuple[Machine, Machine]] = set()
        self._flows: dict[tuple[str, Machine], Flow] = {}

    def cut(self, one: "Machine", other: "Machine") -> None:
        if one is not other:
            self._cuts |= {(one, other), (other, one)}

    def is_cut(self, one: "Machine", other: "Machine") -> bool:
        return (one, other) in self._cuts

    def heal(self, one: "Machine", other: "Machine") -> None:
        self._cuts -= {(one, other), (other, one)}
        self.retransmit()

    def heal_all(self) -> None:
        self._cuts.clear()
        self.retransmit()

    def retransmit(self) -> None:
        """Let each stalled flow try again at a time of its own, so that a new connection can overtake an old one."""
        stalled, self.stalled = self.stalled, []
        for flow in stalled:
            self.world.after(self.rng.randrange(_RETRANSMIT_NS), flow.deliver)

    def send(self, source: "Machine", target: "Machine", arrive: Callable[[], object]) -> None:
        """Send a message without a socket. ``arrive`` is called outside any process, in the order of sending."""
        if (key := (source.boot_id, target)) not in self._flows:
            self._flows[key] = Flow(self, source, target)
        self._flows[key].send(arrive)


class Flow:
    """One direction of a connection. Its packets arrive in order, unless their sender loses power first."""

    def __init__(self, network: Network, source: "Machine", target: "Machine") -> None:
        self._network, self._source, self._target = network, source, target
        self._boot_id = source.boot_id
        self._packets: deque[tuple[int, Callable[[], object], int]] = deque()
        self.sent = self.lost = 0

    def send(self, arrive: Callable[[], object], size: int = 0) -> None:
        network, losses = self._network, self._network.losses
        delay_ns = 0 if self._source is self._target else int(network.latency_ns * (0.5 + network.rng.random()))
        self.sent += 1
        if losses and delay_ns and network.rng.random() < losses.get(self._source, losses.get(self._target, 0.0)):
            self.lost, delay_ns = self.lost + 1, delay_ns + _RETRANSMIT_NS // 2
        if not self._packets:
            network.world.after(delay_ns, self.deliver)
        self._packets.append((network.world.now_ns + delay_ns, arrive, size))

    def deliver(self) -> None:
        network, packets = self._network, self._packets
        if not self._source.is_on or self._source.boot_id != self._boot_id:
            packets.clear()
        elif not self._target.is_on or network.is_cut(self._source, self._target):
            network.stalled.append(self)
        else:
            while packets and packets[0][0] <= network.world.now_ns:
                if network.mtus and self._is_too_large(packets[0][2]):
                    network.stalled.append(self)
                    return
                packets[0][1]()
                packets.popleft()
            if packets:
                network.world.at(packets[0][0], None, self.deliver)

    def _is_too_large(self, size: int) -> bool:
        ends = () if self._source is self._target else (self._source, self._target)
        return any(size > self._network.mtus.get(each, size) for each in ends)
