"""Virtual time: a heap of scheduled events that a single thread runs in order.

Time is an integer number of nanoseconds since the start of the run and does not advance while code runs. Simultaneous
events run in the order in which they were scheduled, so a run is a function of its seed. An event belongs either to the
simulation itself (a fault, a client) or to a member process, whose `plasmacloud.sim.runtime.loop.SimLoop` runs it.
"""

from asyncio import events
from collections.abc import Callable
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from plasmacloud.sim.runtime.loop import SimLoop

NS_PER_S = 1_000_000_000

Event = tuple[int, int, "SimLoop | None", Callable[..., object], tuple[Any, ...]]


class World:
    """The virtual clock and its event queue. ``steps`` counts events, and ``turns`` counts event loop iterations."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.steps = 0
        self.turns = 0
        self.stopped = False
        self.running: SimLoop | None = None  # the loop that ran last, which asyncio treats as the running loop
        self._heap: list[Event] = []
        self._sequence = 0

    @property
    def now_s(self) -> float:
        """The virtual time in seconds since the start of the run."""
        return self.now_ns / NS_PER_S

    def at(self, time_ns: int, loop: "SimLoop | None", call: Callable[..., object], *args: Any) -> None:
        """Schedule ``call(*args)`` on ``loop``, or outside any process if that is None. A past time means now."""
        self._sequence += 1
        now = self.now_ns
        heappush(self._heap, (time_ns if time_ns > now else now, self._sequence, loop, call, args))

    def after(self, delay_ns: int, call: Callable[..., object], *args: Any) -> None:
        """Schedule a call outside any process after a delay."""
        self.at(self.now_ns + delay_ns, None, call, *args)

    def stop(self) -> None:
        """Make `run` return after the current event."""
        self.stopped = True

    def clear(self) -> None:
        """Drop all scheduled events."""
        self._heap.clear()

    def run(self, until_ns: int) -> None:
        """Run all events due by ``until_ns`` and advance the clock to that time, unless `stop` is called first."""
        self.stopped = False
        try:
            self._run(until_ns)
        finally:
            self.leave()
        if not self.stopped:
            self.now_ns = max(self.now_ns, until_ns)

    def leave(self) -> None:
        """Clear asyncio's running loop, so that code outside the simulation can use its own."""
        self.running = None
        events._set_running_loop(None)

    def _run(self, until_ns: int) -> None:
        heap = self._heap
        steps = turns = 0
        while heap and heap[0][0] <= until_ns:
            time_ns, _, loop, call, args = heappop(heap)
            assert time_ns >= self.now_ns, "virtual time went backwards"
            self.now_ns = time_ns
            steps += 1
            if loop is None:
                call(*args)
            elif loop.awake:
                # As on a real loop, all events that reach a process at the same time run in one iteration.
                ready = loop.ready
                ready.append((call, args))
                while heap and heap[0][0] == time_ns and heap[0][2] is loop:
                    _, _, _, call, args = heappop(heap)
                    ready.append((call, args))
                    steps += 1
                turns += 1
                loop.turn()
            else:
                loop.miss(call, args)
            if self.stopped:
                break
        self.steps += steps
        self.turns += turns
