"""A member's injectable dependencies: disk, network, wall clock and randomness.

A running member reaches files, sockets, clocks and random numbers only through its environment and its event loop. The
loop provides the monotonic clock, timers and worker threads (``run_in_executor``). Replacing both gives a simulator
full control over an unmodified member.
"""

import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

import msgspec

from plasmacloud.base.precise_timer import AlarmFactory, LoopAlarm, best_alarm
from plasmacloud.chainfire.security import Security
from plasmacloud.raft_storage.disk import Disk, OsDisk
from plasmacloud.raft_storage.record_store import RecordStores
from plasmacloud.raft_storage.state import StateStore
from plasmacloud.raft_storage.workers import ThreadWorkers, Workers
from plasmacloud.rpc.peer.interface import TransportFactory
from plasmacloud.rpc.peer.transport import PeerTransport

RandBits: TypeAlias = Callable[[int], int]
"""A function that returns an integer of n random bits."""


class Environment(msgspec.Struct, frozen=True, kw_only=True):
    """The external dependencies of a member.

    ``now_ns`` is the wall clock in nanoseconds since 1970, used only to order incarnations. ``stopwatch`` is a
    thread-safe monotonic clock in seconds, for intervals that are too short for the loop's clock. ``alarms`` creates
    timers for such intervals.
    """

    disk: Disk
    stores: RecordStores
    workers: Workers
    transport: TransportFactory
    now_ns: Callable[[], int]
    randbits: RandBits
    stopwatch: Callable[[], float] = time.perf_counter
    alarms: AlarmFactory = LoopAlarm

    @staticmethod
    def production(security: Security | None = None) -> "Environment":
        """Return the real environment, with peer TLS as set in ``security``. Raises `ConfigError` for bad TLS files."""
        tls = None if security is None else security.for_peers()
        return Environment(
            disk=OsDisk(),
            stores=StateStore,
            workers=ThreadWorkers(),
            transport=PeerTransport if tls is None else partial(PeerTransport, server_tls=tls[0], client_tls=tls[1]),
            now_ns=time.time_ns,
            randbits=secrets.randbits,
            alarms=best_alarm,
        )
