"""The quorum monitor loop: it runs probes, evaluates them and reports changes, even while a probe hangs.

The probes are backend-specific (`quorum_postgres`, `quorum_etcd`). Health transitions are logged immediately. If the
backend stores them, the newest few hundred are buffered until it accepts writes.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.election.errors import DuplicateNode
from plasmacloud.election.leadership import Leadership, Role
from plasmacloud.election.participants import STANDS_BACK, DuplicateDetector, ElectionPause, Participant
from plasmacloud.election.server.quorum import Change, Health, Limits, Observation, QuorumEvaluator

_KEPT = 256
_SHOWN = 20

log = get_logger("election")


class QuorumTransition(msgspec.Struct, frozen=True):
    """A change of quorum health. ``at`` is an informational UTC timestamp."""

    at: datetime
    before: Health
    after: Health
    reason: str


class QuorumMonitorConfig(msgspec.Struct, frozen=True):
    """The settings of a quorum monitor. ``advertise`` is the URL at which others reach this server."""

    backend: str
    election: str
    node_id: str
    advertise: str
    limits: Limits
    interval_s: float = 0.5
    timeout_s: float = 1.0
    connect_timeout_s: float = 2.0


class QuorumMonitor:
    """Base class of the quorum monitors, which probe a backend until cancelled.

    ``leadership`` supplies the content of this server's heartbeat. ``on_probe`` and ``on_change`` are for metrics.
    """

    def __init__(
        self,
        config: QuorumMonitorConfig,
        *,
        leadership: Callable[[], Leadership],
        on_probe: Callable[[Observation, float], None] = lambda seen, took_s: None,
        on_change: Callable[[Change], None] = lambda change: None,
    ) -> None:
        self.config = config
        self.judge = QuorumEvaluator(config.limits)
        self.transitions: deque[QuorumTransition] = deque(maxlen=_SHOWN)
        self.participants: tuple[Participant, ...] = ()
        self.pause: ElectionPause | None = None
        self.checked_at: datetime | None = None
        self.timeline = 0
        self.presence = DuplicateDetector()
        self.stands_back_until_s = 0.0
        self._warned_of = ""
        self._looked = asyncio.Event()
        self._leadership = leadership
        self._on_probe = on_probe
        self._on_change = on_change
        self._unwritten: deque[QuorumTransition] = deque(maxlen=_KEPT)

    @property
    def unwritten(self) -> int:
        """The number of transitions not yet written to the database."""
        return len(self._unwritten)

    def role(self) -> str:
        """Return the role to report in this server's heartbeat."""
        role = self._leadership().role
        standing_back = role is Role.FOLLOWER and time.monotonic() < self.stands_back_until_s
        return STANDS_BACK if standing_back else role.value

    async def run(self) -> None:
        """Probe at every interval until cancelled. Raises `DuplicateNode` if an older server has the same ID."""
        try:
            async with asyncio.TaskGroup() as group:
                expiring = group.create_task(self._expire())
                while not self.presence.must_leave:
                    began = time.monotonic()
                    await self.probe()
                    await asyncio.sleep(max(0.0, began + self.config.interval_s - time.monotonic()))
                expiring.cancel()
        finally:
            self.close()
        assert self.presence.twin is not None
        raise DuplicateNode(
            f"another server has already joined the election as {self.config.node_id!r}: {self.presence.twin.url}",
            hint="give each server a unique --id",
        )

    async def probe(self) -> None:
        """Run and evaluate one probe. It ends within its deadline and does not raise on database errors."""
        sent_s = time.monotonic()
        seen = await self.observe(sent_s)
        now_s = time.monotonic()
        self.checked_at = datetime.now(UTC)
        self.timeline = seen.timeline or self.timeline
        self._on_probe(seen, now_s - sent_s)
        self._announce(self.judge.observe(seen, now_s))
        self._warn_of_twin()
        if self.judge.verdict.write_ready:
            await self.sync_records()
        self._looked.set()
        self._looked = asyncio.Event()

    async def next_probe(self) -> None:
        """Wait for the end of the next probe."""
        await self._looked.wait()

    async def observe(self, sent_s: float) -> Observation:
        """Read the backend's state and make one write. Must not raise, and must end within its deadlines."""
        raise NotImplementedError

    async def sync_records(self) -> None:
        """Read the other participants and store pending transitions. Called only while the backend accepts writes."""

    async def deregister(self) -> None:
        """Tell the other participants that this node has left, on a best-effort basis."""

    def close(self) -> None:
        """Close any open connections without waiting."""

    def _warn_of_twin(self) -> None:
        twin = self.presence.twin
        if twin is not None and twin.instance != self._warned_of:
            self._warned_of = twin.instance
            log.warning("another server has the same id", node=self.config.node_id, url=twin.url)

    async def _expire(self) -> None:
        """Expire the last successful probe on time, independently of the probe in progress."""
        while True:
            due_s = self.judge.expires_s()
            now_s = time.monotonic()
            await asyncio.sleep(self.config.interval_s / 4 if due_s is None else max(0.01, due_s - now_s))
            self._announce(self.judge.tick(time.monotonic()))

    def _announce(self, change: Change | None) -> None:
        if change is None:
            return
        say = log.info if change.after is Health.HEALTHY else log.warning
        say("quorum health changed", **{"from": change.before, "to": change.after, "reason": change.reason})
        transition = QuorumTransition(datetime.now(UTC), change.before, change.after, change.reason)
        self.transitions.append(transition)
        self._unwritten.append(transition)
        self._on_change(change)
