"""Quorum health: a pure evaluation of probe results that says whether the database can safely accept writes.

`QuorumEvaluator` receives each probe result and the current time, and reports one of three states:

- **healthy**: a real write was just committed, and all replica requirements are met.
- **degraded**: writes are committed, but a replica lags or is not streaming, or a probe timed out.
- **lost**: a write would not be committed, or not with the required number of synchronous replicas.

These rules prevent a false ``healthy``:

1. ``healthy`` requires a probe that was *sent* less than ``lost_after_s`` ago and committed its write. Measuring from
   the send time, as the leader does for keepalives, means that older information is never trusted.
2. A response that proves writes impossible (connection refused, server in recovery or read-only) means ``lost``
   immediately. A timeout proves nothing: it means ``degraded`` first, and ``lost`` once the last successful probe is
   too old. `tick` reports this without any response, so a hung probe cannot delay the verdict.
3. One successful probe is enough to recover, because it proves that writes work.

All times are seconds of a monotonic clock and are passed as arguments; this module never reads a clock.
"""

from enum import StrEnum

import msgspec


class Health(StrEnum):
    """The health of the quorum."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"
    LOST = "lost"


class Replica(msgspec.Struct, frozen=True):
    """One row of ``pg_stat_replication``. The lags are replay lags, or None if the database does not report them."""

    name: str
    state: str
    sync_state: str
    lag_bytes: int | None = None
    lag_ms: float | None = None

    @property
    def synchronous(self) -> bool:
        """Whether this replica is streaming and commits wait, or may wait, for it."""
        return self.state == "streaming" and self.sync_state in ("sync", "quorum")


class Observation(msgspec.Struct, frozen=True):
    """The result of one probe, sent at time ``sent_s``.

    ``refusal`` is set if the response proves that writes are impossible, and ``silence`` if there was no response. At
    most one of them is set; if neither is, a write was committed in ``write_ms``. ``read`` means that the replicas were
    read, even if the write then timed out. ``certain_replicas`` is the number of replicas guaranteed to have every
    commit, if known: with ``ANY 1 (a, b)`` it is one, not two.
    """

    sent_s: float
    refusal: str = ""
    silence: str = ""
    readable: bool = False
    write_ms: float | None = None
    timeline: int = 0
    replicas: tuple[Replica, ...] = ()
    replicas_hidden: bool = False
    certain_replicas: int | None = None
    read: bool = False


class Limits(msgspec.Struct, frozen=True):
    """The requirements for a healthy quorum. A ``max_lag_bytes`` of 0 allows any lag."""

    min_sync_replicas: int = 0
    max_lag_bytes: int = 0
    lost_after_s: float = 2.0

    def __post_init__(self) -> None:
        assert self.min_sync_replicas >= 0, self.min_sync_replicas
        assert self.max_lag_bytes >= 0, self.max_lag_bytes
        assert self.lost_after_s > 0, self.lost_after_s


class Verdict(msgspec.Struct, frozen=True):
    """The current quorum health and its reasons. ``reasons`` is empty if and only if the quorum is healthy."""

    health: Health
    write_ready: bool
    read_ready: bool
    reasons: tuple[str, ...] = ()
    sync_replicas: int = 0
    replicas: tuple[Replica, ...] = ()
    max_lag_bytes: int = 0
    lag_critical: bool = False

    def __post_init__(self) -> None:
        assert bool(self.reasons) == (self.health is not Health.HEALTHY), self
        assert self.write_ready or self.health is Health.LOST, self


class Change(msgspec.Struct, frozen=True):
    """A transition from one quorum health to another."""

    before: Health
    after: Health
    reason: str


_NEVER_SEEN = Verdict(Health.LOST, write_ready=False, read_ready=False, reasons=("not probed yet",))


class QuorumEvaluator:
    """The quorum health evaluator. Pass it every probe result with `observe`, and the time with `tick`."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.verdict = _NEVER_SEEN
        self._good_sent_s: float | None = None
        self._good: Observation | None = None

    def observe(self, seen: Observation, now_s: float) -> Change | None:
        """Process a probe result and return the resulting health transition, if any."""
        assert seen.sent_s <= now_s, (seen.sent_s, now_s)
        assert not (seen.refusal and seen.silence), seen
        if seen.refusal:
            self._good_sent_s = self._good = None
            return self._become(_lost(seen.refusal, readable=seen.readable))
        if seen.silence:
            missing = self._missing_replicas(seen) if seen.read else None
            return self._become(missing or self._in_silence(seen.silence, now_s))
        if self._good_sent_s is None or seen.sent_s >= self._good_sent_s:
            self._good_sent_s, self._good = seen.sent_s, seen
        return self._become(self._judged(now_s))

    def tick(self, now_s: float) -> Change | None:
        """Advance time without a probe result. The quorum is lost once the last successful probe is too old."""
        if self._good_sent_s is None or now_s < self._good_sent_s + self.limits.lost_after_s:
            return None
        return self._become(self._in_silence("no answer", now_s))

    def expires_s(self) -> float | None:
        """Return the time at which the last successful probe expires, or None if there is none."""
        return None if self._good_sent_s is None else self._good_sent_s + self.limits.lost_after_s

    def _become(self, verdict: Verdict) -> Change | None:
        before, self.verdict = self.verdict, verdict
        if before.health is verdict.health:
            return None
        return Change(before.health, verdict.health, "; ".join(verdict.reasons) or "a write was committed")

    def _in_silence(self, why: str, now_s: float) -> Verdict:
        if self._good is None or self._good_sent_s is None:
            return _lost(why, readable=False)
        age_s = now_s - self._good_sent_s
        if now_s >= self._good_sent_s + self.limits.lost_after_s:
            self._good_sent_s = self._good = None
            return _lost(f"{why}; the last successful probe was sent {age_s:.1f} s ago", readable=False)
        last = self._judged(now_s)
        if last.health is Health.LOST:
            return last
        return msgspec.structs.replace(last, health=Health.DEGRADED, reasons=(why, *last.reasons))

    def _missing_replicas(self, seen: Observation) -> Verdict | None:
        """Return a ``lost`` verdict if there are too few synchronous replicas to make commits survive the primary."""
        wanted, sync = self.limits.min_sync_replicas, _count_sync(seen)
        if wanted and seen.replicas_hidden:
            return _lost(
                "the database role cannot read replication status: GRANT pg_monitor to it", readable=True, seen=seen
            )
        if sync < wanted:
            return _lost(f"{sync} of {wanted} required synchronous replicas are streaming", readable=True, seen=seen)
        return None

    def _judged(self, now_s: float) -> Verdict:
        """Return the verdict for the last successful probe."""
        seen, limits = self._good, self.limits
        assert seen is not None
        assert self._good_sent_s is not None
        if now_s >= self._good_sent_s + limits.lost_after_s:
            took_s = now_s - self._good_sent_s
            return _lost(f"a write took {took_s:.1f} s", readable=True, seen=seen)
        missing = self._missing_replicas(seen)
        if missing is not None:
            return missing
        sync = _count_sync(seen)
        weak = [f"replica {r.name} is {r.state or 'not streaming'}" for r in seen.replicas if r.state != "streaming"]
        if seen.replicas_hidden:
            weak = []
        certain, wanted = seen.certain_replicas, limits.min_sync_replicas
        if certain is not None and certain < wanted:
            weak.append(f"commits wait for only {certain} of {wanted} required replicas: see synchronous_standby_names")
        late = [
            f"replica {r.name} is {r.lag_bytes} bytes behind, more than {limits.max_lag_bytes}"
            for r in seen.replicas
            if limits.max_lag_bytes and (r.lag_bytes or 0) > limits.max_lag_bytes
        ]
        reasons = (*weak, *late)
        return Verdict(
            health=Health.DEGRADED if reasons else Health.HEALTHY,
            write_ready=True,
            read_ready=True,
            reasons=reasons,
            sync_replicas=sync,
            replicas=seen.replicas,
            max_lag_bytes=max((r.lag_bytes or 0 for r in seen.replicas), default=0),
            lag_critical=bool(late),
        )


def _count_sync(seen: Observation) -> int:
    return sum(replica.synchronous for replica in seen.replicas)


def _lost(why: str, *, readable: bool, seen: Observation | None = None) -> Verdict:
    replicas = seen.replicas if seen else ()
    return Verdict(
        health=Health.LOST,
        write_ready=False,
        read_ready=readable,
        reasons=(why,),
        sync_replicas=_count_sync(seen) if seen else 0,
        replicas=replicas,
    )
