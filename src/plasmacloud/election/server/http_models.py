"""Request and response bodies of the election server's HTTP API."""

from datetime import datetime
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

OperatorName = Annotated[str, Meta(description="Operator name; defaults to the client certificate's name.")]
Reason = Annotated[str, Meta(description="Reason to record in the audit log.")]


class StatusAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one node. ``epoch`` is the known leader's epoch; ``backend`` omits the password.

    ``instance`` changes with every process start, so two instances with one ``node_id`` are two servers.
    """

    node_id: str
    role: str
    leader_id: str
    epoch: str | None
    epoch_number: int | None
    since: datetime | None
    quorum_health: str
    write_ready: bool
    backend: str
    election: str
    uptime_s: float
    version: str
    url: str
    instance: str
    held: str | None = None


class ReplicaAnswer(msgspec.Struct, frozen=True):
    """A standby server of the database."""

    name: str
    state: str
    sync_state: str
    lag_bytes: int | None
    lag_ms: float | None


class TransitionAnswer(msgspec.Struct, frozen=True):
    """A change of quorum health observed by this node."""

    at: datetime
    before: str = msgspec.field(name="from")
    after: str = msgspec.field(name="to")
    reason: str = ""


class QuorumAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The quorum health of the database: whether it can safely accept writes."""

    quorum_health: str
    write_ready: bool
    read_ready: bool
    reasons: list[str]
    sync_replicas: int
    min_sync_replicas: int
    max_lag_bytes: int
    replicas: list[ReplicaAnswer]
    checked_at: datetime | None
    transitions: list[TransitionAnswer]


class NodeAnswer(msgspec.Struct, frozen=True):
    """A participant as recorded in the database. ``alive`` means that it has sent a recent heartbeat."""

    node_id: str
    url: str
    role: str
    epoch: str
    alive: bool
    age_s: float


class ReadyAnswer(msgspec.Struct, frozen=True):
    """The result of a readiness check, with the reasons if it failed."""

    ready: bool
    node_id: str
    reasons: list[str]


class FailoverRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A manual failover request. ``force`` proceeds even if a replica lags or no other node is alive."""

    operator: OperatorName = ""
    reason: Reason = ""
    force: bool = False


class FailoverAnswer(msgspec.Struct, frozen=True):
    """The result of a failover: the old and new leader, and the time from the request to the new epoch."""

    old_leader: str
    new_leader: str
    old_epoch: str
    new_epoch: str
    took_ms: float


class Strategy(StrEnum):
    """A split-brain recovery strategy. `release` lifts the hold that `manual-reconcile` sets."""

    PROMOTE_LEADER = "promote-leader"
    MANUAL_RECONCILE = "manual-reconcile"
    RELEASE = "release"


class RecoverRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A split-brain recovery request. ``force`` proceeds even if no split brain was detected."""

    strategy: Strategy
    operator: OperatorName = ""
    reason: Reason = ""
    force: bool = False


class FindingAnswer(msgspec.Struct, frozen=True):
    """One inconsistency about the leader, with its evidence."""

    kind: str
    summary: str
    evidence: dict[str, str | int | bool | None]


class SplitBrainAnswer(msgspec.Struct, frozen=True):
    """The result of split-brain detection. ``unseen`` lists what could not be checked and may hide a problem."""

    detected: bool
    findings: list[FindingAnswer]
    unseen: list[str]
    held: str | None = None


class RecoverAnswer(msgspec.Struct, frozen=True):
    """The result of a recovery: the actions taken, in order, and the findings that preceded them."""

    strategy: str
    leader_id: str
    epoch: str
    actions: list[str]
    findings: list[FindingAnswer]


class ProbeRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value to write with fencing."""

    value: Annotated[str, Meta(max_length=65_536)]


class ProbeAnswer(msgspec.Struct, frozen=True):
    """The committed value of a probe key."""

    key: str
    value: str
    epoch: str
    version: int
