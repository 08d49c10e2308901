"""Tolerant loading of one scenario's evidence for the HTML report.

Unlike evaluation, the page does not require every file and field. It reads what it can draw and ignores the rest, so
that scenarios that record different data are still shown. Operation files are recognised by the shape of their lines,
and logs by their names.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from plasmacloud.lab.engine.evidence import RunInfo
from plasmacloud.lab.engine.recorder import EVENTS, PLAN, STATUSES
from plasmacloud.lab.report.html.logs import LogLine, WallClock, read_log

T = TypeVar("T")
_KINDS = {"history": "write", "reads": "read", "registers": "contended"}
"""The operation label for each file name. Other files use their own name as the label."""
MAX_LOG_BYTES = 8 * 2**20
"""The size limit for each log. The middle of a longer log is omitted."""


class Attempt(msgspec.Struct, frozen=True):
    """The fields of a client operation that charts need. Times are as in the history."""

    invoke_ns: int
    return_ns: int
    outcome: str
    node: str = ""
    key: str = ""
    error: str = ""
    trial: int = 0
    client: int = 0
    revision: int = 0
    kind: str = "write"

    @property
    def latency_ms(self) -> float:
        return (self.return_ns - self.invoke_ns) / 1e6


class Sample(msgspec.Struct, frozen=True):
    """One status response of a node. ``error`` is set if the node did not respond."""

    at_ns: int
    node: str
    member: int = 0
    leader: int = 0
    term: int = 0
    error: str = ""


class TimelineEvent(msgspec.Struct, frozen=True):
    """An event of any kind, with its fields as recorded."""

    at_ns: int
    kind: str
    trial: int
    facts: dict[str, Any]

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that the event concerns."""
        several = self.facts.get("nodes")
        if isinstance(several, list):
            return tuple(str(node) for node in several)
        one = self.facts.get("node") or self.facts.get("leader")
        return (one,) if isinstance(one, str) else ()


class Timers(msgspec.Struct, frozen=True):
    """The target traits that the page needs."""

    election_timeout_ms: float = 0


class Settings(msgspec.Struct, frozen=True):
    """The plan settings that the page needs."""

    traits: Timers = Timers()

    trials: int = 0
    rate_per_s: float = 0
    op_timeout_ms: float = 0
    thresholds: dict[str, float] = {}


class View(msgspec.Struct, frozen=True):
    """The loaded data of one scenario. ``name`` is TARGET/SCENARIO, and the lists are sorted by time."""

    name: str
    settings: Settings
    moments: list[TimelineEvent]
    attempts: list[Attempt]
    samples: list[Sample]
    logs: dict[str, list[LogLine]]

    @property
    def span_ns(self) -> tuple[int, int]:
        """The times of the first and last observation, or (0, 0) if there is none."""
        times = [moment.at_ns for moment in self.moments]
        times += [attempt.invoke_ns for attempt in self.attempts]
        times += [attempt.return_ns for attempt in self.attempts]
        return (min(times), max(times)) if times else (0, 0)


def load_view(directory: Path, name: str, run: RunInfo) -> View:
    """Load a scenario's data, skipping anything missing or unreadable. Evaluation reports such problems."""
    clock = WallClock.of(run)
    attempts: list[Attempt] = []
    for path in sorted(directory.glob("*.jsonl")):
        if path.name not in (EVENTS, STATUSES):
            attempts += _attempts(path)
    return View(
        name=name,
        settings=_settings(directory / PLAN),
        moments=_moments(directory / EVENTS),
        attempts=sorted(attempts, key=lambda attempt: (attempt.invoke_ns, attempt.client, attempt.key)),
        samples=sorted(_lines(directory / STATUSES, Sample), key=lambda sample: (sample.at_ns, sample.node)),
        logs={path.stem: read_log(path, clock, MAX_LOG_BYTES) for path in _log_files(directory)},
    )


def _log_files(directory: Path) -> list[Path]:
    found = {path for pattern in ("*.log", "logs/*.log") for path in directory.glob(pattern) if path.is_file()}
    return sorted(found, key=lambda path: (path.stem, str(path)))


def _attempts(path: Path) -> list[Attempt]:
    kind = _KINDS.get(path.stem, path.stem)
    return [msgspec.structs.replace(attempt, kind=kind) for attempt in _lines(path, Attempt)]


def _moments(path: Path) -> list[TimelineEvent]:
    moments = []
    for facts in _lines(path, dict[str, Any]):
        at_ns, kind, trial = facts.pop("at_ns", None), facts.pop("event", None), facts.pop("trial", 0)
        if isinstance(at_ns, int) and isinstance(kind, str) and isinstance(trial, int):
            moments.append(TimelineEvent(at_ns, kind, trial, facts))
    return sorted(moments, key=lambda moment: moment.at_ns)


def _settings(path: Path) -> Settings:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Settings)
    except (OSError, msgspec.DecodeError):
        return Settings()


def _lines(path: Path, kind: type[T]) -> list[T]:
    """Decode the lines of a file as ``kind``, skipping those that do not match."""
    try:
        lines: Iterable[bytes] = path.read_bytes().splitlines()
    except OSError:
        return []
    decoder = msgspec.json.Decoder(kind)
    found = []
    for line in lines:
        try:
            found.append(decoder.decode(line))
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue
    return found
