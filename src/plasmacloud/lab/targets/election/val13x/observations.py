"""Observations specific to VAL13X, which the common record has no place for.

They cover stale write attempts, quorum reports, pooler refusals and the results of operator commands. Each is one line
in `names.FACTS`, from which the checks read them.
"""

from pathlib import Path

import msgspec

from plasmacloud.lab.targets.election.epochs import EpochRow
from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.verify.files import read_lines
from plasmacloud.verify.history import Outcome


class Observation(msgspec.Struct, frozen=True, tag_field="fact", kw_only=True):
    """Base class of all observations. ``trial`` is 0 outside any trial."""

    at_ns: int
    trial: int = 0


class ScenarioStarted(Observation, frozen=True, tag="begun"):
    """The start of a scenario, whose trials are numbered from ``first_trial``."""

    scenario: str
    first_trial: int


class ScenarioEnded(Observation, frozen=True, tag="ended"):
    """The end of a scenario. If it ended early, ``problem`` says why and ``cause`` blames the target or the lab."""

    scenario: str
    last_trial: int
    problem: str = ""
    cause: str = ""


class StaleAttempt(Observation, frozen=True, tag="stale-attempt"):
    """A write attempted under a given epoch.

    ``via`` is ``server``, or ``sql`` for the lab's own fenced transaction. ``accepted`` is the epoch under which the
    write was accepted, if any. If ``current`` is set, the attempt uses the current epoch and must succeed; otherwise it
    must fail. ``kind`` is the problem type that the server returned, such as ``stale-epoch``.
    """

    via: str
    target: str
    epoch: str
    outcome: Outcome
    accepted: str = ""
    kind: str = ""
    said: str = ""
    current: bool = False

    @property
    def got_through(self) -> bool:
        """Whether the write was accepted under the stale epoch itself, not under a newer epoch of the same server."""
        return self.outcome is Outcome.OK and self.accepted == self.epoch and not self.current


class QuorumReport(Observation, frozen=True, tag="quorum"):
    """The quorum health that a server last reported while being polled for ``wanted``, and how long that took."""

    server: str
    wanted: str
    health: str
    write_ready: bool
    after_ms: float

    @property
    def reached(self) -> bool:
        return self.health == self.wanted


class Followed(Observation, frozen=True, tag="followed"):
    """The leader that a former leader reported after it returned. ``leader`` is empty if it reported none in time."""

    server: str
    leader: str
    after_ms: float


class Standby(Observation, frozen=True, tag="standby"):
    """The standby's replication state as reported by the primary. ``state`` is empty if no standby is connected."""

    primary: str
    standby: str
    state: str = ""
    sync_state: str = ""


class Promoted(Observation, frozen=True, tag="promoted"):
    """The promotion of a standby: its new timeline and the time since the primary failed."""

    server: str
    old_timeline: int
    timeline: int
    after_ms: float


class PoolerAttempt(Observation, frozen=True, tag="pooler"):
    """The result of running an election server behind a transaction-mode pooler.

    ``status`` is its exit status (None if it kept running) and ``said`` is its error message. ``shared`` says whether
    the pooler really ran one client's statements in different server sessions.
    """

    pooler: str
    shared: bool
    status: int | None
    said: str
    acquired: int


class CommandResult(Observation, frozen=True, tag="told"):
    """The result of a `plasma` command: its exit status, and the kinds of findings or the actions that it reported."""

    command: str
    status: int
    findings: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()
    leader_id: str = ""


AnyFact = (
    ScenarioStarted
    | ScenarioEnded
    | StaleAttempt
    | QuorumReport
    | Followed
    | Standby
    | Promoted
    | PoolerAttempt
    | CommandResult
)


class AuditRow(msgspec.Struct, frozen=True):
    """One row of ``ha_audit``."""

    at: str
    node_id: str
    operator: str
    action: str
    outcome: str


class Evidence(msgspec.Struct, frozen=True):
    """The contents of VAL13X's evidence files. ``epochs`` is None if the run ended before reading them."""

    facts: list[AnyFact]
    epochs: list[EpochRow] | None
    audit: list[AuditRow]


def load_evidence(directory: Path) -> Evidence:
    """Load VAL13X's evidence files. Raises `UnreadableEvidence`."""

    def read(name: str, kind: object) -> list[object] | None:
        return read_lines(directory / name, kind) if (directory / name).exists() else None

    return Evidence(
        facts=read(names.FACTS, AnyFact) or [],  # type: ignore[arg-type]
        epochs=read(names.EPOCHS, EpochRow),  # type: ignore[arg-type]
        audit=read(names.AUDIT, AuditRow) or [],  # type: ignore[arg-type]
    )
