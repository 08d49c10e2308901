"""The evidence of a cluster storm: a transcript for people, and the observations from which the verdict follows."""

import time
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.verify.files import encode_lines, read_optional_lines

PROPERTIES: Final = ("data", "truth", "healing", "restraint", "leftovers")
TRANSCRIPT: Final = "transcript.txt"
_FILE: Final = "observations.jsonl"


class Finding(msgspec.Struct, frozen=True):
    """A violation. ``rule`` is ``PROPERTY/KIND``, and ``steps`` is how many steps of the round had begun."""

    rule: str
    text: str
    round: int
    steps: int


class Execution(msgspec.Struct, frozen=True):
    """An operation that has run, with the faults that were in effect at some time during it."""

    operation: str
    completed: bool
    faults: tuple[str, ...]


class Intervention(msgspec.Struct, frozen=True):
    """A command that failed, or that the cluster asked for. Faults excuse this, and routine operation does not."""

    round: int
    text: str


class Observations(msgspec.Struct):
    """The results of a storm. ``comparisons`` counts how often each property was tested, and ``tests`` each rule."""

    findings: list[Finding] = []
    executions: list[Execution] = []
    comparisons: dict[str, int] = {}
    rounds: int = 0
    acknowledged: int = 0
    lost: int = 0
    healing_ms: list[float] = []
    tests: dict[str, int] = {}
    commands: int = 0
    interventions: list[Intervention] = []


class Journal:
    """Collects the evidence in a directory."""

    def __init__(self, directory: Path) -> None:
        self.observations = Observations()
        self.round = self.steps = 0
        self._directory = directory

    def write(self, text: str) -> None:
        """Add a line to the transcript, with the time in UTC as in the servers' logs."""
        now = time.time()
        with (self._directory / TRANSCRIPT).open("a", encoding="utf-8") as file:
            file.write(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 10)} {text}\n")

    def count(self, name: str) -> None:
        """Count one test of a property."""
        assert name in PROPERTIES
        self.observations.comparisons[name] = self.observations.comparisons.get(name, 0) + 1

    def check(self, rule: str, problem: str) -> None:
        """Count one test of a rule, and record a finding unless ``problem`` is empty."""
        self.count(rule.partition("/")[0])
        self.observations.tests[rule] = self.observations.tests.get(rule, 0) + 1
        if problem:
            self.write(f"FINDING {rule}: {problem}")
            self.observations.findings.append(Finding(rule, problem, self.round, self.steps))

    def intervene(self, text: str) -> None:
        """Record that the operator has to do more than they had planned."""
        self.observations.interventions.append(Intervention(self.round, text))

    def save_records(self, records: dict[str, bytes]) -> None:
        """Keep the store's records as they were when a round failed, except for those with a Ceph key."""
        records = {key: value for key, value in records.items() if "ceph-pools/" not in key}
        with (self._directory / f"records-{self.round}.txt").open("ab") as file:
            file.writelines(b"%s %s\n" % (key.encode(), value) for key, value in records.items())

    def save(self) -> None:
        (self._directory / _FILE).write_bytes(encode_lines([self.observations]))


def load_observations(directory: Path) -> Observations:
    """Read the observations of a storm. Raises `UnreadableEvidence`."""
    saved: list[Observations] = read_optional_lines(directory / _FILE, Observations)
    return saved[0] if saved else Observations()
