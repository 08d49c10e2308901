"""Judges the paths to one peer from the answers to its probes, and chooses the network for its traffic. No I/O.

A *round* sends one probe on each common network. A starved peer answers late but completely, so lateness is never a
fault. A probe counts as lost only in comparison with one that was answered: a later one (packet loss), the one on
another network (link down), or the small one sent after it (MTU). Only silence needs a timeout, and the status believes
it only if both machines report it.

Traffic changes its network after three rounds in a row that only another network has answered. An MTU mismatch, or the
loss of 15 % of the round trips, has the same effect.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import Final

from plasmacloud.cluster.links.model import Fault, LinkFault, Network

SILENT_S: Final = 4.0
WINDOW_S: Final = 10.0
"""The period over which loss is measured, and for which a link must be healthy before traffic returns to it."""
_ROUNDS: Final = 100
_DOWN_ROUNDS: Final = 3
_MTU_ROUNDS: Final = 8
_LARGE_EVERY_S: Final = 0.5
_LOSS_GAPS: Final = 4
"""The number of separate gaps that mean packet loss. A restart of the peer or an outage leaves only one."""
_LONGEST_GAP: Final = 8
_FLAPS, _FLAP_S, _FLAP_WINDOW_S = 3, 1.0, 30.0
"""A link flaps if this many outages, each at least this long, have ended within the window."""
_HEAVY_LOSS_PERCENT: Final = 15
"""Less loss may be congestion, which a detour would only carry to another network."""
_HEALTHY, _RECOVERING, _LOSSY, _DROPS_LARGE, _DOWN = range(5)


@dataclass(slots=True)
class Round:
    """One round of probes. ``sizes`` has the size of each large probe that was sent, if ``wants_large``."""

    number: int
    sent_s: float
    wants_large: bool
    sizes: dict[Network, int] = field(default_factory=dict)
    answered: set[Network] = field(default_factory=set)
    large_answered: set[Network] = field(default_factory=set)


class Peer:
    """Another machine. All times come from a clock that advances only while the prober runs."""

    def __init__(self, name: str, networks: Iterable[Network]) -> None:
        self.name = name
        self.networks = frozenset(networks)
        self.faults: tuple[LinkFault, ...] = ()
        self.carriers: dict[Network, Network] = {}
        """The network that should carry each network's traffic. It is empty until there is evidence."""
        self.working: frozenset[Network] = frozenset()
        """The networks on which the peer answers well enough to carry its traffic."""
        self.undecided = True
        """Whether the last round suggests a fault that more rounds must confirm."""
        self.link_failing = False
        """Whether that fault is the failure of one link out of several."""
        self.has_gaps = False
        self.invalid_certificate = False
        self.probed_s = 0.0
        self._rounds: deque[Round] = deque(maxlen=_ROUNDS)
        self._silent_since_s: float | None = None
        self._ever_answered = False
        self._large_due_s = 0.0
        self._irregular_s = 0.0
        self._faulty_s: dict[Network, float] = {}
        self._outages: deque[tuple[float, float]] = deque(maxlen=_FLAPS)  # when the latest ones began and ended

    def begin_round(self, number: int, now_s: float) -> Round:
        # Large probes for a peer that does not answer would only fill the socket buffers.
        wants_large = now_s >= self._large_due_s and self._silent_since_s is None
        if wants_large:
            self._large_due_s = now_s + _LARGE_EVERY_S
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        self.probed_s = now_s
        self._rounds.append(Round(number, now_s, wants_large))
        return self._rounds[-1]

    def record_answer(self, number: int, network: Network, *, large: bool) -> None:
        for each in reversed(self._rounds):
            if each.number == number:
                (each.large_answered if large else each.answered).add(network)
                since_s = self._silent_since_s  # A peer that is only slow still answers the first of these rounds.
                if self._ever_answered and since_s is not None and each.sent_s >= since_s + _FLAP_S:
                    self._outages.append((since_s, each.sent_s))
                self._silent_since_s, self._ever_answered = None, True
                return

    def judge(self, now_s: float) -> None:
        """Update the public attributes after a round."""
        last = self._rounds[-1]
        if last.answered != self.networks or last.large_answered != last.sizes.keys() or self.faults:
            self._irregular_s = now_s
        elif self.carriers and now_s > self._irregular_s + 2 * WINDOW_S:
            return
        self.undecided = self.link_failing = self.has_gaps = False
        if self._silent_since_s is not None and now_s - self._silent_since_s >= SILENT_S:
            fault = Fault.SILENT if self._ever_answered else Fault.UNANSWERED
            self.faults = (LinkFault(self.name, Network.CLUSTER, fault),)
            self.invalid_certificate, self.working = False, frozenset()
            return
        evidence = [each for each in reversed(self._rounds) if each.answered]
        self.undecided = not last.answered or len(evidence) < _DOWN_ROUNDS
        paths = {each: self._judge_path(each, evidence, now_s) for each in Network if each in self.networks}
        self.faults = tuple(fault for fault, _ in paths.values() if fault is not None)
        if len(evidence) >= _DOWN_ROUNDS:
            self.working = frozenset(network for network, (_, cost) in paths.items() if cost == _HEALTHY)
            self._choose_carriers({network: cost for network, (_, cost) in paths.items()}, now_s)

    def _judge_path(self, network: Network, evidence: list[Round], now_s: float) -> tuple[LinkFault | None, int]:
        """Return a path's fault and the cost of using it. ``evidence`` has the answered rounds, newest first."""
        missed = _leading(network not in each.answered for each in evidence)
        large = [each for each in evidence if network in each.sizes and network in each.answered]
        missed_large = _leading(network not in each.large_answered for each in large)
        if 0 < missed < _DOWN_ROUNDS:
            self.undecided = self.link_failing = True
        if not missed and 0 < missed_large < _MTU_ROUNDS:
            self.undecided, self._large_due_s = True, now_s

        recent = [network in each.answered for each in self._rounds if each.sent_s > now_s - WINDOW_S]
        runs = [(answered, len(list(run))) for answered, run in groupby(recent)]
        gaps = [length for answered, length in runs[1:-1] if not answered and length <= _LONGEST_GAP]
        self.has_gaps |= bool(gaps)
        if len(gaps) >= _LOSS_GAPS and missed <= _LONGEST_GAP:
            percent = 5 * max(1, round(20 * sum(gaps) / len(recent)))  # Each new value is a write to the store.
            cost = _DOWN if missed >= _DOWN_ROUNDS else _LOSSY if percent >= _HEAVY_LOSS_PERCENT else _HEALTHY
            return LinkFault(self.name, network, Fault.LOSS, loss_percent=percent), cost
        if missed >= _DOWN_ROUNDS:
            return LinkFault(self.name, network, Fault.DOWN), _DOWN
        if missed_large >= _MTU_ROUNDS:
            return LinkFault(self.name, network, Fault.MTU, mtu=large[0].sizes[network]), _DROPS_LARGE
        if len(self._outages) == _FLAPS and now_s < self._outages[0][1] + _FLAP_WINDOW_S:
            share = sum(end_s - start_s for start_s, end_s in self._outages) / (
                self._outages[-1][1] - self._outages[0][0]
            )
            return LinkFault(self.name, network, Fault.LOSS, loss_percent=10 * max(1, round(10 * share))), _HEALTHY
        return None, _HEALTHY

    def _choose_carriers(self, costs: dict[Network, int], now_s: float) -> None:
        for network, cost in costs.items():
            if cost != _HEALTHY:
                self._faulty_s[network] = now_s
            elif now_s < self._faulty_s.get(network, -WINDOW_S) + WINDOW_S:
                costs[network] = _RECOVERING
        best = min(costs, key=costs.__getitem__)
        self.carriers = {
            network: network if cost == costs[best] else best
            for network, cost in costs.items()
            if network is not Network.SECOND  # No server listens there.
        }


def _leading(values: Iterable[bool]) -> int:
    """Return the number of true values before the first false one."""
    return sum(takewhile(bool, values))
