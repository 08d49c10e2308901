"""The core of an election server without HTTP: candidate, quorum monitor, audit log, hooks and probe.

Only the elector decides who leads. The other parts observe it, publish its state, or ask it to resign.
"""

import asyncio
import contextlib
import time
from datetime import UTC, datetime
from urllib.parse import urlsplit, urlunsplit

from plasmacloud.election.backend import open_backend
from plasmacloud.election.leadership import Candidate, Leadership
from plasmacloud.election.participants import Participant
from plasmacloud.election.server.audit import Audit
from plasmacloud.election.server.config import ServerConfig
from plasmacloud.election.server.database import Database
from plasmacloud.election.server.hooks import HookEvent, HookPayload, Hooks
from plasmacloud.election.server.http_metrics import Metrics
from plasmacloud.election.server.probe import PostgresProbe, Probe
from plasmacloud.election.server.probe_etcd import EtcdProbe
from plasmacloud.election.server.quorum import Change, Observation
from plasmacloud.election.server.quorum_etcd import EtcdMonitor
from plasmacloud.election.server.quorum_monitor import QuorumMonitor, QuorumMonitorConfig
from plasmacloud.election.server.quorum_postgres import PostgresMonitor

RESIGN_S = 3.0
_WARM_S = 1.0
_ALIVE_INTERVALS = 5


class ElectionService:
    """One election node. Call `run`, which continues until cancelled or a permanent error, and then `close`."""

    def __init__(self, config: ServerConfig) -> None:
        self.config = config
        self.metrics = Metrics()
        self.database = Database(config.backend, name=f"plasma-server {config.election} {config.node_id}")
        stored = self.database if config.on_postgres else None
        self.audit = Audit(stored, election=config.election, node_id=config.node_id)
        self.probe: Probe = make_probe(config, self.database)
        self.hooks = Hooks(config.hooks, timeout_s=config.hook_timeout_s, on_result=self._on_hook)
        self.candidate: Candidate = open_backend(
            config.backend,
            node_id=config.node_id,
            election=config.election,
            timers=config.timers,
            on_change=self._on_leadership,
            on_keepalive=self.metrics.keepalive_s.observe,
        )
        watch = PostgresMonitor if config.on_postgres else EtcdMonitor
        self.watch: QuorumMonitor = watch(
            QuorumMonitorConfig(
                backend=config.backend,
                election=config.election,
                node_id=config.node_id,
                advertise=config.advertise,
                limits=config.limits,
                interval_s=config.monitor_interval_s,
            ),
            leadership=lambda: self.candidate.leadership,
            on_probe=self._on_probe,
            on_change=self._on_health,
        )
        self._before = self.candidate.leadership
        self.started_s = time.monotonic()

    @property
    def leadership(self) -> Leadership:
        """The node's current view of the election."""
        return self.candidate.leadership

    async def run(self) -> None:
        """Run the candidate and the quorum monitor.

        Raises `ElectionRefused` if the backend is misconfigured or another server has the same node ID.
        """
        contending = asyncio.create_task(self.candidate.run())  # first, so that the first row does not say ``stopped``
        watching = asyncio.create_task(self.watch.run())
        warming = asyncio.create_task(self._stay_warm())
        try:
            await asyncio.wait({watching, contending}, return_when=asyncio.FIRST_COMPLETED)
            if not contending.done():
                await self.candidate.stop()
                await watching
            await contending
        finally:
            for task in (watching, contending, warming):
                task.cancel()
            await asyncio.gather(watching, contending, warming, return_exceptions=True)

    async def _stay_warm(self) -> None:
        """Keep the probe warmed up, so that a new leader's first write is fast."""
        while True:
            with contextlib.suppress(Exception):  # a real write reports the failure itself
                await self.probe.warm_up()
            await asyncio.sleep(_WARM_S)

    async def resign(self) -> None:
        """Leave the election, resigning if this node is the leader. Times out after `RESIGN_S`."""
        async with asyncio.timeout(RESIGN_S):
            await self.candidate.stop()

    async def close(self) -> None:
        """Deregister, finish hooks and audit entries, and close the sessions. Each step has a time limit."""
        await self.watch.deregister()
        await self.hooks.close()
        await self.audit.close()
        await self.database.close()

    def is_alive(self, contender: Participant) -> bool:
        """Return whether a participant has sent a recent heartbeat."""
        return contender.alive(self._lately_s)

    def waiting_candidates(self) -> int:
        """Return the number of other nodes that would take over now."""
        own = self.config.node_id
        return sum(c.waits(self._lately_s) for c in self.watch.participants if c.node_id != own)

    def live_peers(self) -> int:
        """Return the number of other live nodes."""
        return sum(self.is_alive(c) for c in self.watch.participants if c.node_id != self.config.node_id)

    @property
    def _lately_s(self) -> float:
        return max(2.0, _ALIVE_INTERVALS * self.config.monitor_interval_s)

    def leader_url(self) -> str:
        """Return the leader's URL, or an empty string if it is unknown."""
        wanted = self.leadership.leader_id
        return next((c.url for c in self.watch.participants if wanted and c.node_id == wanted), "")

    def metrics_text(self) -> bytes:
        leadership = self.leadership
        left_s = max(0.0, leadership.valid_until - time.monotonic()) if leadership.leads else 0.0
        return self.metrics.render(
            leadership, self.watch.judge.verdict, left_s=left_s, audit_waiting=self.audit.waiting
        )

    def _on_leadership(self, now: Leadership) -> None:
        before, self._before = self._before, now
        if now.leader_id and now.leader_id != before.leader_id:
            self.metrics.leaders.inc()
        if now.leads == before.leads and (not now.leads or now.epoch == before.epoch):
            return
        if before.leads:
            self.metrics.changes.labels("lost").inc()
            self.hooks.fire(self._hook_facts(HookEvent.DEPOSED, before, now))
        if now.leads:
            self.metrics.changes.labels("won").inc()
            self.hooks.fire(self._hook_facts(HookEvent.ELECTED, now, now))

    def _hook_facts(self, event: HookEvent, term: Leadership, now: Leadership) -> HookPayload:
        return HookPayload(
            event=event,
            election=self.config.election,
            node=self.config.node_id,
            leader=now.leader_id,
            epoch=str(term.epoch or ""),
            epoch_number=term.epoch.number if term.epoch else 0,
            at=datetime.now(UTC).isoformat(),
        )

    def _on_hook(self, event: HookEvent, well: bool) -> None:
        self.metrics.hooks.labels(event.value, "ok" if well else "failed").inc()

    def _on_probe(self, seen: Observation, took_s: float) -> None:
        result = "refused" if seen.refusal else "silent" if seen.silence else "ok"
        self.metrics.quorum_probe_s.labels(result).observe(took_s)

    def _on_health(self, change: Change) -> None:
        self.metrics.quorum_changes.labels(change.after.value).inc()


def make_probe(config: ServerConfig, database: Database) -> Probe:
    if config.on_postgres:
        return PostgresProbe(database, config.election)
    return EtcdProbe(config.backend, config.election)


def public_url(url: str) -> str:
    """Return a backend URL without its password and parameters, which makes it safe to display."""
    parts = urlsplit(url)
    user, at, hosts = parts.netloc.rpartition("@")
    return urlunsplit((parts.scheme, f"{user.partition(':')[0]}{at}{hosts}", parts.path, "", ""))
