"""The simulated network: byte-stream connections between processes, and the faults that affect them.

The real peer transport runs on top, with its handshake, keepalive and reconnection. Each of its writes holds a whole
number of frames, so faults apply per write: a write can be delayed, duplicated, reordered or dropped. TCP never does
the last three, but the consensus protocol claims to tolerate them, and the simulator verifies that.

Links between machines are directional, and faults set their state. A *blocked* link holds data until it reopens, as
retransmission would. A *cut* connection is reset, and both sides notice at once. A *dark* connection drops data
silently, which only the keepalive can detect.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any, cast

import msgspec

from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.loop import SimLoop
from plasmacloud.sim.runtime.trace import Trace

Machine = str
"""A machine's host name. Each process of a cluster runs on its own machine."""

_RETRANSMIT_NS = 200_000_000
_DIALLER_PORT = 50_000
_CALM_JITTERS = 4.0
"""The cap on jitter, as a multiple of its mean, once faults have stopped.

Without it, the longest of many thousand delays would exceed an election timeout and cause a legitimate election.
"""


class NetworkOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The network's behaviour in one run. Times are in seconds, and the other values are probabilities per write.

    ``delay_s`` is the minimum latency, and ``jitter_s`` is the mean additional latency. Arrival times are rounded up to
    a multiple of ``grain_s``, so that a process receives several writes at once. ``stall`` simulates a retransmitted
    packet. ``drop``, ``duplicate`` and ``reorder`` are faults that TCP never produces.
    """

    delay_s: float = 0.0002
    jitter_s: float = 0.0002
    grain_s: float = 0.0
    stall: float = 0.001
    drop: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


class Listener:
    """A listening endpoint, which stands in for both an asyncio server and its socket."""

    def __init__(
        self, network: "Network", loop: SimLoop, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> None:
        self.loop = loop
        self.factory = factory
        self.sockets = [self]
        self._network = network
        self._address = (host, port)

    def setsockopt(self, level: int, option: int, value: int) -> None:
        """Ignore a socket option. The simulated network carries streams, and has no packet sizes."""

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def close(self) -> None:
        self._network.stop_listening(self._address[0], self)

    async def wait_closed(self) -> None:
        """Return immediately, because closing is synchronous."""


class ConnectionEnd(asyncio.Transport):
    """One end of a simulated connection."""

    def __init__(self, network: "Network", loop: SimLoop, protocol: asyncio.Protocol, here: Machine, there: Machine):
        super().__init__()
        self.other: ConnectionEnd = self
        self.loop = loop
        self.protocol = protocol
        self.here = here
        self.there = there
        self.closing = False
        self.told = False  # connection_lost() has been called
        self.dark = False
        self.arrives_ns = 0  # when the last write from this end arrives at the other
        self.held: list[bytes] = []  # writes waiting for a blocked link to reopen
        self.reading = True
        self.unread: list[bytes] = []
        self._network = network

    # asyncio.Transport

    def write(self, data: bytes) -> None:  # type: ignore[override]
        if not self.closing and data:
            self._network.carry(self, data)

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self.held)) if self.held else 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return (self.there, _DIALLER_PORT) if name == "peername" else default

    def is_closing(self) -> bool:
        return self.closing

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True
        unread, self.unread = self.unread, []
        for data in unread:
            self.loop.call_soon(self.receive, data)

    def close(self) -> None:
        self._network.hang_up(self, abruptly=False)

    def abort(self) -> None:
        self._network.hang_up(self, abruptly=True)

    # Events, run on the loop of the owning process

    def receive(self, data: bytes) -> None:
        """Deliver data to the protocol, or buffer it while reading is paused."""
        if self.told or self.closing or self.dark:
            return
        if self.reading:
            self._network.trace.received(self.here, self.there, data)
            self.protocol.data_received(data)
        else:
            self.unread.append(data)

    def lose(self, error: Exception | None) -> None:
        """Notify the protocol, once, that the connection is lost."""
        if not self.told:
            self.told = self.closing = True
            self.protocol.connection_lost(error)


class Network:
    """All links and connections of a cluster. ``machine_up`` returns whether a machine answers packets."""

    def __init__(
        self,
        world: World,
        options: NetworkOptions,
        rng: random.Random,
        trace: Trace,
        machine_up: Callable[[Machine], bool],
    ) -> None:
        self.options = options
        self.trace = trace
        self.faulty = True  # random faults are enabled and jitter is unbounded
        self._world = world
        self._rng = rng
        self._machine_up = machine_up
        self._listeners: dict[Machine, Listener] = {}
        self._ends: dict[ConnectionEnd, None] = {}  # all open connection ends, oldest first
        self._blocked: dict[tuple[Machine, Machine], int] = {}  # link -> number of faults blocking it
        self._slow: dict[tuple[Machine, Machine], float] = {}  # link -> delay factor
        self._grain_ns = round(options.grain_s * NS_PER_S)

    # For SimLoop

    def listen(self, loop: SimLoop, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Listener:
        """Accept connections on a machine. Each machine has at most one listener."""
        assert host not in self._listeners, "the machine already has a listener"
        listener = self._listeners[host] = Listener(self, loop, factory, host, port)
        return listener

    def stop_listening(self, host: Machine, listener: Listener) -> None:
        if self._listeners.get(host) is listener:
            del self._listeners[host]

    async def connect(
        self, loop: SimLoop, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        """Connect to a host. Hangs if it is unreachable; raises ``ConnectionRefusedError`` if nothing listens."""
        here = self._machine_of(loop)
        answered = loop.create_future()
        self._world.at(self._world.now_ns + self._delay_ns(here, host), None, self._syn, loop, here, host, answered)
        listener: Listener | None = await answered
        if listener is None:
            raise ConnectionRefusedError(111, "Connection refused")
        end = ConnectionEnd(self, loop, factory(), here, host)
        far = ConnectionEnd(self, listener.loop, listener.factory(), host, here)
        end.other, far.other = far, end
        self._ends[end] = self._ends[far] = None
        if listener.loop.dead or not self._is_open(here, host):
            end.dark = far.dark = True
        else:
            self._world.at(self._world.now_ns, listener.loop, far.protocol.connection_made, far)
        end.protocol.connection_made(end)
        return end, end.protocol

    def _syn(self, loop: SimLoop, here: Machine, host: Machine, answered: "asyncio.Future[Listener | None]") -> None:
        """Deliver a connection attempt, unless the host is unreachable."""
        if not self._machine_up(host) or not self._is_open(here, host) or loop.dead:
            return  # the attempt is dropped
        delay_ns = self._delay_ns(host, here)
        self._world.at(self._world.now_ns + delay_ns, loop, _answer, answered, self._listeners.get(host))

    def name_process(self, loop: SimLoop, machine: Machine) -> None:
        """Record the machine on which a process runs."""
        loop.machine = machine  # type: ignore[attr-defined]

    @staticmethod
    def _machine_of(loop: SimLoop) -> Machine:
        return cast(Machine, loop.machine)  # type: ignore[attr-defined]

    # Data transfer

    def carry(self, end: ConnectionEnd, data: bytes) -> None:
        """Deliver a write to the other end, subject to delays and faults."""
        if end.dark:
            return
        if self._blocked and (end.here, end.there) in self._blocked:
            end.held.append(data)
            return
        delay_ns = self._delay_ns(end.here, end.there)
        options = self.options
        if self.faulty:
            rng = self._rng
            if options.stall and rng.random() < options.stall:
                delay_ns += _RETRANSMIT_NS
                self.trace.count("stall")
            if _is_frames(data):
                if options.drop and rng.random() < options.drop:
                    self.trace.count("drop")
                    return
                if options.duplicate and rng.random() < options.duplicate:
                    self.trace.count("duplicate")
                    self._arrive(end, data, self._world.now_ns + delay_ns + self._delay_ns(end.here, end.there))
                if options.reorder and rng.random() < options.reorder:
                    self.trace.count("reorder")
                    self._arrive(end, data, self._world.now_ns + delay_ns + 4 * self._delay_ns(end.here, end.there))
                    return
        end.arrives_ns = max(end.arrives_ns, self._world.now_ns + delay_ns)
        self._arrive(end, data, end.arrives_ns)

    def _arrive(self, end: ConnectionEnd, data: bytes, time_ns: int) -> None:
        other = end.other
        self._world.at(self._grained(time_ns), other.loop, other.receive, data)

    def _grained(self, time_ns: int) -> int:
        return time_ns + -time_ns % self._grain_ns if self._grain_ns else time_ns

    def _delay_ns(self, here: Machine, there: Machine) -> int:
        options = self.options
        delay_s = options.delay_s
        if options.jitter_s:
            jitters = self._rng.expovariate(1.0)
            delay_s += options.jitter_s * (jitters if self.faulty else min(jitters, _CALM_JITTERS))
        if self._slow:
            delay_s *= self._slow.get((here, there), 1.0)
        return round(delay_s * NS_PER_S)

    def hang_up(self, end: ConnectionEnd, *, abruptly: bool) -> None:
        """Close a connection from this end. With ``abruptly``, writes held on a blocked link are discarded."""
        if end.closing:
            return
        end.closing = True
        if abruptly:
            end.held.clear()
        end.loop.call_soon(end.lose, None)
        self._ends.pop(end, None)
        if not end.dark and self._is_open(end.here, end.there):
            time_ns = max(end.arrives_ns, self._world.now_ns + self._delay_ns(end.here, end.there))
            self._world.at(self._grained(time_ns), end.other.loop, self._hung_up, end.other)

    def _hung_up(self, end: ConnectionEnd) -> None:
        self._ends.pop(end, None)
        end.closing = True
        end.lose(None)

    # Faults

    def _is_open(self, here: Machine, there: Machine) -> bool:
        return (here, there) not in self._blocked and (there, here) not in self._blocked

    def block(self, here: Machine, there: Machine) -> None:
        """Block traffic from ``here`` to ``there`` until each `block` call is matched by an `unblock`."""
        self._blocked[here, there] = self._blocked.get((here, there), 0) + 1

    def unblock(self, here: Machine, there: Machine) -> None:
        """Undo one `block`. Once the link is open, held writes are delivered in order."""
        left = self._blocked.pop((here, there)) - 1
        if left:
            self._blocked[here, there] = left
            return
        for end in [end for end in self._ends if (end.here, end.there) == (here, there) and end.held]:
            held, end.held = end.held, []
            end.arrives_ns = max(end.arrives_ns, self._world.now_ns + round(self._rng.random() * _RETRANSMIT_NS))
            for data in held:
                self._arrive(end, data, end.arrives_ns)

    def slow_down(self, here: Machine, there: Machine, factor: float) -> None:
        """Multiply the latency of a link by ``factor``. A factor of 1 restores the normal latency."""
        if factor == 1.0:
            self._slow.pop((here, there), None)
        else:
            self._slow[here, there] = factor

    def cut(self, one: Machine, other: Machine) -> None:
        """Reset the connections between two machines; both notice."""
        for end in self._between(one, other):
            self._ends.pop(end, None)
            if not end.closing:
                end.closing = True
                self._world.at(self._world.now_ns, end.loop, end.lose, ConnectionResetError(104, "Connection reset"))

    def darken(self, one: Machine, other: Machine) -> None:
        """Silently drop all data on the existing connections between two machines."""
        for end in self._between(one, other):
            end.dark = True

    def process_ended(self, machine: Machine, *, silently: bool) -> None:
        """Close the connections of a process that has died. With ``silently``, its peers are not notified."""
        self._listeners.pop(machine, None)
        for end in [end for end in self._ends if machine in (end.here, end.there)]:
            if end.here == machine:
                self._ends.pop(end)
            elif silently or not self._is_open(machine, end.here):
                end.dark = True
            elif not end.closing:
                delay_ns = self._delay_ns(machine, end.here)
                self._world.at(self._world.now_ns + delay_ns, end.loop, self._hung_up, end)

    def machine_answers(self, machine: Machine) -> None:
        """Reset the stale connections to a machine that has restarted."""
        for end in [end for end in self._ends if end.there == machine and end.dark]:
            delay_ns = _RETRANSMIT_NS + self._delay_ns(machine, end.here)
            self._world.at(self._world.now_ns + delay_ns, end.loop, self._hung_up, end)

    def _between(self, one: Machine, other: Machine) -> list[ConnectionEnd]:
        return [end for end in self._ends if {end.here, end.there} == {one, other}]


def _answer(answered: "asyncio.Future[Listener | None]", listener: Listener | None) -> None:
    if not answered.done():
        answered.set_result(listener)


def _is_frames(data: bytes) -> bool:
    """Return whether a write holds data frames. Handshakes and pings are always delivered reliably, as by TCP."""
    return data[4:5] == b"\x04"  # FrameType.DATA
