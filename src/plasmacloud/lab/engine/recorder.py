"""Writing and loading the evidence directory of one scenario.

Events are written immediately, because they are few and explain everything else. Operations and status responses are
buffered and written between trials, so that the lab's own disk I/O does not disturb the measurements.
"""

from collections import defaultdict
from pathlib import Path

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.verify.events import AnyEvent
from plasmacloud.verify.files import UnreadableEvidence, encode_lines, read_lines, read_optional_lines
from plasmacloud.verify.history import Op
from plasmacloud.verify.leases import LeaseCall
from plasmacloud.verify.observations import KeyRecord, MembersSample, Reading, StatusSample
from plasmacloud.verify.reads import ReadOp
from plasmacloud.verify.registers import RegisterOp
from plasmacloud.verify.watches import WatchedTxn, WatchMessage

PLAN = "plan.json"
EVENTS = "events.jsonl"
HISTORY = "history.jsonl"
STATUSES = "status.jsonl"
READS = "reads.jsonl"
REGISTERS = "registers.jsonl"
MEMBERS = "members.jsonl"
TRANSACTIONS = "transactions.jsonl"
WATCHES = "watches.jsonl"
LEASES = "leases.jsonl"
READINGS = "readings"
READING_INDEX = "readings/index.jsonl"
LOGS = "logs"


class ReadingInfo(msgspec.Struct, frozen=True):
    """The metadata of one read-back. The records themselves are stored in one file per node."""

    label: str
    prefix: str
    revision: int
    began_ns: int
    nodes: tuple[str, ...]
    missing: dict[str, str]


class Record(msgspec.Struct, frozen=True):
    """The loaded evidence of one scenario: the only input that checks may use."""

    plan: ScenarioPlan
    events: list[AnyEvent]
    history: list[Op]
    statuses: list[StatusSample]
    readings: list[Reading]
    reads: list[ReadOp] = msgspec.field(default_factory=list)
    members: list[MembersSample] = msgspec.field(default_factory=list)
    registers: list[RegisterOp] = msgspec.field(default_factory=list)
    transactions: list[WatchedTxn] = msgspec.field(default_factory=list)
    watches: list[WatchMessage] = msgspec.field(default_factory=list)
    leases: list[LeaseCall] = msgspec.field(default_factory=list)


class Recorder:
    """Appends observations of one scenario run to its directory."""

    def __init__(self, directory: Path, plan: ScenarioPlan) -> None:
        self.directory = directory
        (directory / READINGS).mkdir(parents=True)
        (directory / PLAN).write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=2) + b"\n")
        for name in (EVENTS, HISTORY, STATUSES, READING_INDEX):
            (directory / name).touch()
        self._buffers: dict[str, list[object]] = defaultdict(list)

    def event(self, event: AnyEvent) -> None:
        """Write an event immediately."""
        self.append(EVENTS, event)

    def op(self, op: Op) -> None:
        self.buffer(HISTORY, op)

    def status(self, sample: StatusSample) -> None:
        self.buffer(STATUSES, sample)

    def members(self, sample: MembersSample) -> None:
        self.append(MEMBERS, sample)

    def read(self, read: ReadOp) -> None:
        self.buffer(READS, read)

    def register(self, op: RegisterOp) -> None:
        """Record a finished attempt on a contended key."""
        self.buffer(REGISTERS, op)

    def transaction(self, txn: WatchedTxn) -> None:
        self.buffer(TRANSACTIONS, txn)

    def watch(self, message: WatchMessage) -> None:
        self.buffer(WATCHES, message)

    def lease(self, call: LeaseCall) -> None:
        """Record a finished call made by a lease holder."""
        self.buffer(LEASES, call)

    def reading(self, reading: Reading) -> None:
        info = ReadingInfo(
            reading.label, reading.prefix, reading.revision, reading.began_ns, tuple(reading.nodes), reading.missing
        )
        for node, records in reading.nodes.items():
            path = self.directory / READINGS / f"{reading.label}.{node}.jsonl"
            path.write_bytes(encode_lines(records))
        self.append(READING_INDEX, info)

    def flush(self) -> None:
        """Write the buffered observations to disk."""
        for name, items in self._buffers.items():
            self.append(name, *items)
        self._buffers.clear()

    def buffer(self, name: str, item: object) -> None:
        """Keep an observation for the file ``name`` until the next `flush`."""
        self._buffers[name].append(item)

    def append(self, name: str, *items: object) -> None:
        """Write observations to the file ``name`` immediately."""
        with (self.directory / name).open("ab") as file:
            file.write(encode_lines(items))


def load_record(directory: Path) -> Record:
    """Load the evidence of one scenario, or raise `UnreadableEvidence`."""
    readings = []
    index: list[ReadingInfo] = read_lines(directory / READING_INDEX, ReadingInfo)
    for info in index:
        nodes: dict[str, list[KeyRecord]] = {
            node: read_lines(directory / READINGS / f"{info.label}.{node}.jsonl", KeyRecord) for node in info.nodes
        }
        readings.append(Reading(info.label, info.prefix, info.revision, info.began_ns, nodes, info.missing))
    return Record(
        plan=load_plan(directory / PLAN),
        events=read_lines(directory / EVENTS, AnyEvent),
        history=read_lines(directory / HISTORY, Op),
        statuses=read_lines(directory / STATUSES, StatusSample),
        readings=readings,
        reads=read_optional_lines(directory / READS, ReadOp),
        members=read_optional_lines(directory / MEMBERS, MembersSample),
        registers=read_optional_lines(directory / REGISTERS, RegisterOp),
        transactions=read_optional_lines(directory / TRANSACTIONS, WatchedTxn),
        watches=read_optional_lines(directory / WATCHES, WatchMessage),
        leases=read_optional_lines(directory / LEASES, LeaseCall),
    )


def load_plan(path: Path) -> ScenarioPlan:
    """Load a plan from a file, or raise `UnreadableEvidence`."""
    with reported_as(UnreadableEvidence, f"{path} cannot be read", OSError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=ScenarioPlan)
