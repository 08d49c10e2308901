"""Fair scheduling of client reads, with a time budget for each turn (iteration) of the event loop.

A loop that handles all available input is dominated by the busiest clients. With 256 KiB of small requests on each of
sixteen connections, one turn takes seconds and delays timers, disk writes and peer traffic. Each turn therefore has a
*budget*. Once it is spent, connections with unhandled input are paused, which TCP and HTTP/2 pass on as backpressure,
and join a queue. In later turns, each connection at the head of the queue handles one *share* of frames and rejoins at
the tail if it has more. A client with a thousand requests thus gets no more of a turn than a client with one, and other
work is delayed by at most the budget.

While all input fits into the budget, nothing is queued or delayed.

The scheduler is pure apart from the clock and the ``call_soon`` function passed to it.

Under overload, calls are refused before they are parsed, so read-only transactions are refused along with writes. Any
call, including a read, is also refused once it has waited to be read for 100 ms and four turns. One long turn after a
freeze of the process therefore does not count as overload. Requests that cannot be refused cheaply wait in the sockets,
bounded by the limit on concurrent streams.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

SHARE_FRAMES: Final = 64
"""The number of frames that a connection handles before others are served: 32 unary requests."""
BUDGET_S: Final = 0.005


class Reader(Protocol):
    """A connection that can be queued for reading."""

    def take_turn(self) -> None:
        """Handle one share, continue while `ReadScheduler.may_continue` allows, and requeue if input remains."""


class ReadScheduler:
    """The read queue and per-turn budget of one server's connections."""

    def __init__(
        self, call_soon: Callable[[Callable[[], None]], object], clock: Callable[[], float], budget_s: float = BUDGET_S
    ) -> None:
        """``call_soon`` schedules a callback for the next turn of the loop, and ``clock`` returns seconds."""
        self._call_soon = call_soon
        self._clock = clock
        self._budget_s = budget_s
        self._line: deque[Reader] = deque()
        self._until: float | None = None  # when this turn's budget ends; None if nothing was spent
        self.throttled = 0
        """The number of times that a connection was queued."""
        self.number = 0
        """The number of turns that began with a non-empty queue."""

    def __len__(self) -> int:
        return len(self._line)

    def may_begin(self) -> bool:
        """Return whether a connection may handle new input now. If not, it must `join` the queue."""
        if self._line:
            return False
        if self._until is None:
            self._until = self._clock() + self._budget_s
            self._call_soon(self._turn)
            return True
        return self._clock() < self._until

    def may_continue(self) -> bool:
        """Return whether a connection that has handled its share may handle another at once."""
        return not self._line and self._until is not None and self._clock() < self._until

    def charge(self, seconds: float) -> None:
        """Charge this turn's budget for work that was just started in another task."""
        if self._until is not None:
            self._until -= seconds

    def join(self, reader: Reader) -> None:
        """Append a connection to the queue. It must not join again before its `take_turn`."""
        self.throttled += 1
        self._line.append(reader)
        if self._until is None:
            self._until = self._clock()
            self._call_soon(self._turn)

    def _turn(self) -> None:
        """Start a new turn and serve queued connections until the budget is spent."""
        line = self._line
        if not line:
            self._until = None
            return
        self.number += 1
        self._until = self._clock() + self._budget_s
        self._call_soon(self._turn)
        while line:
            line.popleft().take_turn()
            if self._clock() >= self._until:
                break
