"""Decides which peers to probe at each tick. No I/O.

Healthy peers take turns, so a machine of a cluster of 50 sends about 30 probes a second on each network. Failover is
fast nevertheless: a machine whose link fails notices with whichever peer is next. It then probes all peers, and asks
each of them, over the remaining link, to probe it in return.
"""

import heapq
import math
from collections.abc import Collection, Iterable, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from plasmacloud.cluster.links.model import Network
from plasmacloud.cluster.links.peer import Peer, Round

FAST_TICK_S: Final = 0.1
_SLOW_TICK_S: Final = 0.5
"""The tick while all is well and there is no other link to switch to."""
_ROTATION_S: Final = 2.0
_LEAST_PEERS_PER_S: Final = 8
_SWEEP_EVERY_S: Final = 1.0
_LOSSY_PER_TICK: Final = 8


class Probe(NamedTuple):
    """A round to send. ``urgent`` asks the peer to probe this machine at its next tick."""

    peer: Peer
    round: Round
    urgent: bool


class Schedule:
    """The peers of one machine. Its clock counts ticks, so time in which the machine did not run is no evidence."""

    def __init__(self) -> None:
        self.peers: dict[str, Peer] = {}
        self.tick_s = FAST_TICK_S
        """The time until the next `tick`."""
        self.judged: Collection[Peer] = ()
        """The peers whose verdicts the last `tick` may have changed."""
        self._now_s = 0.0
        self._number = 0
        self._sweep_s = 0.0
        self._probed: dict[str, Peer] = {}
        self._requested: set[str] = set()
        self._redundant = False

    def follow(self, peers: Mapping[str, Peer]) -> None:
        """Probe exactly these peers from now on."""
        self.peers = dict(peers)
        self._probed = {name: peer for name, peer in self._probed.items() if peers.get(name) is peer}
        self._redundant = any(peer.networks != {Network.CLUSTER} for peer in peers.values())

    def request(self, name: str) -> None:
        """Note an urgent probe. It only prompts our own probes, so a peer cannot dictate this machine's routes."""
        self._requested.add(name)

    def tick(self) -> list[Probe]:
        """Judge the previous rounds, and return the next ones."""
        self._now_s += self.tick_s
        self._number += 1
        self.judged = self._probed.values()
        for peer in self.judged:
            peer.judge(self._now_s)
        sweep = self._now_s >= self._sweep_s and any(peer.link_failing for peer in self.judged)
        if sweep:
            self._sweep_s = self._now_s + _SWEEP_EVERY_S

        peers = self.peers.values()
        due = [peer for peer in peers if sweep or peer.undecided or peer.name in self._requested]
        due += _longest_waiting(_LOSSY_PER_TICK, (peer for peer in peers if peer.has_gaps))
        self.tick_s = FAST_TICK_S if due or self._redundant else _SLOW_TICK_S
        due += _longest_waiting(math.ceil(self.tick_s * max(_LEAST_PEERS_PER_S, len(peers) / _ROTATION_S)), peers)
        self._probed, self._requested = {peer.name: peer for peer in due}, set()
        return [
            Probe(peer, peer.begin_round(self._number, self._now_s), sweep or peer.link_failing)
            for peer in self._probed.values()
        ]


def _longest_waiting(count: int, peers: Iterable[Peer]) -> list[Peer]:
    return heapq.nsmallest(count, peers, key=attrgetter("probed_s"))
