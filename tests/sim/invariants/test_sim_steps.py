"""Invariants detect unsafe steps that rarely cause harm, and bugs that all members share."""

import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from mutants import MembershipNotSaved
from mutants_books import KeepsNothing
from mutants_steps import (
    AdmitsAtOnce,
    AnswersAnybody,
    ChangesInHaste,
    CommitsAllItHas,
    ForgetsDeletions,
    HasNoLease,
    KeepsThePast,
    ReadsOnlyThePresent,
    RemembersProposals,
    ShowsNothingOfBefore,
    WaitsForItsTurn,
)
from rule_breakers import breaks, is_found

from plasmacloud.chainfire.mvcc.errors import COMPACTED, KEY_NOT_FOUND
from plasmacloud.chainfire.state.commands import encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import make_entry
from plasmacloud.raft_storage.small_files import read_durably
from plasmacloud.raft_storage.wal_format import LogMark
from plasmacloud.rpc.peer.admission import PeerAdmission
from plasmacloud.rpc.peer.link import PeerLink
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import Compare, PutRequest, RangeRequest
from plasmacloud.sim.invariants.durability import check_mark
from plasmacloud.sim.invariants.execution import check_read
from plasmacloud.sim.invariants.install import InstallSteps, check_installed
from plasmacloud.sim.model import Model
from plasmacloud.sim.options import FaultKind, Options
from plasmacloud.sim.runtime.disk import SimDisk
from plasmacloud.sim.simulation import Simulation
from plasmacloud.sim.violation import Violation

MAX_SEEDS = 24


MODEL = "the store does what the model does"
MUTANTS = {
    "proposals of an earlier term": breaks(
        "what counts as proposed is in the log", FaultKind.ISOLATE_EACH_LEADER, replica_class=RemembersProposals
    ),
    "a new leader waits for commands": breaks("pending requests are resent", replica_class=WaitsForItsTurn),
    "an answer for somebody else": breaks(
        "an append is answered", FaultKind.TRANSFER, FaultKind.PAUSE, raft_class=AnswersAnybody
    ),
    "commits beyond what is shared": breaks("a follower commits only matching entries", raft_class=CommitsAllItHas),
    "changes in haste": breaks(
        "a membership change follows an entry of its term",
        FaultKind.ISOLATE_EACH_LEADER,
        raft_class=ChangesInHaste,
    ),
    "leaders that protect nobody": breaks("leader stickiness", raft_class=HasNoLease),
    "let in and not remembered": breaks("admitted peers are recorded", register_class=AdmitsAtOnce),
    "previous values left out": breaks(MODEL, machine_class=ShowsNothingOfBefore),
    "transactions that read only the present": breaks(MODEL, machine_class=ReadsOnlyThePresent),
    "changes without a checksum": breaks("every change is in the checksum", machine_class=ForgetsDeletions),
    "compactions left undone": breaks("what is compacted is removed", machine_class=KeepsThePast),
    "checkpoints of other members": breaks(
        "a checkpoint matches its index", FaultKind.REPLACE, machine_class=MembershipNotSaved
    ),
    "log shortened below somebody": breaks("the log keeps entries that a follower lacks", log_class=KeepsNothing),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", MUTANTS)
def test_each_unsafe_step_mutant_violates_its_invariant(name: str) -> None:
    assert is_found(MUTANTS[name], MAX_SEEDS), f"not found with {MAX_SEEDS} seeds"


def _open_at_once(admission: PeerAdmission, link: PeerLink) -> None:
    admission._opened(link)


def _wait_for_nobody(admission: PeerAdmission, members: Any) -> None:
    admission._awaited = set()


@pytest.mark.parametrize(("name", "broken"), [("let_in", _open_at_once), ("wait_for", _wait_for_nobody)])
def test_raft_messages_before_all_handshakes_are_a_violation(
    monkeypatch: pytest.MonkeyPatch, name: str, broken: Callable[..., None]
) -> None:
    monkeypatch.setattr(PeerAdmission, name, broken)
    outcome = Simulation(Options(seed=1)).run()
    assert outcome.rule == "handshakes precede Raft messages"


def test_an_exception_in_an_observer_check_is_reported_as_a_defect(monkeypatch: pytest.MonkeyPatch) -> None:
    def stumble(*_: Any) -> None:
        raise KeyError("lost")

    monkeypatch.setattr("plasmacloud.sim.invariants.observer.check_store", stumble)
    outcome = Simulation(Options(seed=1)).run()
    assert outcome.rule == "no defect"
    assert "lost" in outcome.text


# Installations


class Directory:
    """A data directory with a state and the one that shall replace it; ``problems``: what was wrong."""

    def __init__(self) -> None:
        self.path = Path("/data")
        self.disk = SimDisk(random.Random(1))
        for name in ("state", "state.new"):
            self.disk.make_directory(self.path / name)
        self.problems: list[str] = []
        self.steps = InstallSteps(self.disk, self.path, lambda violation: self.problems.append(violation.rule))
        self.disk.on_name = self.steps.changes

    def decide(self, *, synced: bool = True) -> None:
        """Write the pending installation file."""
        self.disk.create(self.path / "install.tmp")
        self.disk.rename(self.path / "install.tmp", self.path / "install.json")
        if synced:
            self.disk.sync_directory(self.path)

    def rename(self, source: str, target: str, *, synced: bool = True) -> None:
        """Perform one rename of the installation."""
        self.disk.rename(self.path / source, self.path / target)
        if synced:
            self.disk.sync_directory(self.path)


def test_an_installation_with_synced_steps_is_accepted() -> None:
    directory = Directory()
    directory.decide()
    directory.rename("state", "state.old")
    directory.rename("state.new", "state")
    assert directory.problems == []


def test_an_unsynced_rename_before_the_next_step_is_a_violation() -> None:
    directory = Directory()
    directory.decide()
    directory.rename("state", "state.old", synced=False)
    directory.rename("state.new", "state")
    assert directory.problems == ["snapshot installation steps are durable"]


def test_committing_an_installation_with_unsynced_files_is_a_violation() -> None:
    directory = Directory()
    directory.disk.create(directory.path / "state.json")
    directory.decide()
    assert directory.problems == ["snapshot installation steps are durable"]


def test_a_rename_after_an_unsynced_install_file_is_a_violation() -> None:
    directory = Directory()
    directory.decide(synced=False)
    directory.rename("state", "state.old")
    assert directory.problems == ["snapshot installation steps are durable"]


def test_an_inherited_install_file_is_synced_before_it_is_executed() -> None:
    directory = Directory()
    directory.decide(synced=False)
    later = InstallSteps(directory.disk, directory.path, lambda violation: directory.problems.append(violation.rule))
    directory.disk.on_name = later.changes
    assert directory.disk.durable_bytes(directory.path / "install.json") is None
    read_durably(directory.path / "install.json", disk=directory.disk)
    assert directory.disk.durable_bytes(directory.path / "install.json") is not None
    directory.rename("state", "state.old")
    assert directory.problems == []


def test_an_inherited_unsynced_removal_of_the_install_file_is_no_violation() -> None:
    directory = Directory()
    directory.decide()
    directory.disk.remove(directory.path / "install.json")
    later = InstallSteps(directory.disk, directory.path, lambda violation: directory.problems.append(violation.rule))
    directory.disk.on_name = later.changes
    directory.rename("state.new", "other")
    assert directory.problems == []


def test_a_half_finished_installation_is_a_violation() -> None:
    directory = Directory()
    member = SimpleNamespace(
        environment=SimpleNamespace(disk=directory.disk),
        config=SimpleNamespace(data_dir=directory.path),
        raft=SimpleNamespace(id=1),
    )
    with pytest.raises(Violation, match=r"a snapshot installation completes: .*state\.new"):
        check_installed(member)  # type: ignore[arg-type]
    directory.rename("state.new", "other")
    check_installed(member)  # type: ignore[arg-type]


# The log


@pytest.mark.parametrize(
    ("shared", "snapshot", "first_index", "rule"),
    [
        (50, None, 51, ""),
        (50, None, 52, "the log keeps entries that a follower lacks"),
        (90, 50, 51, ""),
        (90, 50, 52, "the log keeps entries after a snapshot in transit"),
        (5, 3, 52, ""),  # more than the log has to keep
    ],
)
def test_the_retention_invariant_detects_a_log_truncated_too_far(
    shared: int, snapshot: int | None, first_index: int, rule: str
) -> None:
    member = SimpleNamespace(
        wal=SimpleNamespace(log_mark=LogMark(100, 2, ConfState().encode())),
        raft=SimpleNamespace(id=1, log=SimpleNamespace(first_index=first_index)),
        config=SimpleNamespace(tuning=SimpleNamespace(max_log_bytes=1 << 30, max_entries=80)),
        snapshots=SimpleNamespace(floor=snapshot),
        replica=SimpleNamespace(min_match_index=shared),
    )
    broken = ""
    try:
        check_mark(member, {}, 0)  # type: ignore[arg-type]
    except Violation as violation:
        broken = violation.rule
    assert broken == rule


# The model


class Commands:
    """Has a model execute one command after the other."""

    def __init__(self) -> None:
        self.model = Model()
        self.index = 0

    def execute(self, kind: CommandKind, request: Any, *, seq: int | None = None, incarnation: int = 1) -> list[Any]:
        """The answers that the model expects; one entry with one command."""
        self.index += 1
        batch = encode_batch(7, incarnation, seq or self.index, [(kind, request.SerializeToString())])
        executed = self.model.executed(make_entry(1, self.index, EntryKind.COMMANDS, batch), {})
        assert executed is not None
        return [answer for _, answer in executed.answers.get((7, incarnation), [])]

    def put(self, value: bytes, **settings: Any) -> Any:
        """The answer to a put."""
        (answer,) = self.execute(CommandKind.PUT, PutRequest(key=b"k", value=value, **settings))
        return answer


def test_the_model_counts_revisions_and_versions() -> None:
    commands = Commands()
    assert commands.put(b"", ignore_value=True) == KEY_NOT_FOUND
    assert commands.put(b"a").header.revision == 2
    before = commands.put(b"b", prev_kv=True).prev_kv
    assert (before.value, before.create_revision, before.mod_revision, before.version) == (b"a", 2, 2, 1)
    (deleted,) = commands.execute(CommandKind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"k", prev_kv=True))
    assert (deleted.deleted, deleted.header.revision, deleted.prev_kvs[0].version) == (1, 4, 2)
    (nothing,) = commands.execute(CommandKind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=b"k"))
    assert (nothing.deleted, nothing.header.revision) == (0, 4)
    commands.put(b"c")
    found = commands.model.read(RangeRequest(key=b"k"), 5)
    assert found is not None
    assert (found.kvs[0].create_revision, found.kvs[0].version) == (5, 1)


def test_the_model_executes_a_command_once_and_none_behind_a_gap() -> None:
    commands = Commands()
    put = PutRequest(key=b"k", value=b"a")
    assert len(commands.execute(CommandKind.PUT, put, seq=1)) == 1
    assert commands.execute(CommandKind.PUT, put, seq=1) == []
    assert commands.execute(CommandKind.PUT, put, seq=3) == []
    assert len(commands.execute(CommandKind.PUT, put, seq=1, incarnation=2)) == 1
    assert commands.execute(CommandKind.PUT, put, seq=2, incarnation=1) == []
    assert commands.model.revision == 3


def test_the_model_evaluates_transaction_comparisons() -> None:
    commands = Commands()
    commands.put(b"b")

    def holds(**compare: Any) -> bool:
        txn = rpc_pb2.TxnRequest(compare=[Compare(**compare)])
        ((answer),) = commands.execute(CommandKind.TXN, txn)
        return bool(answer.succeeded)

    assert holds(key=b"k", target=Compare.VALUE, result=Compare.LESS, value=b"c")
    assert not holds(key=b"k", target=Compare.VALUE, result=Compare.LESS, value=b"b")
    assert holds(key=b"k", target=Compare.MOD, result=Compare.NOT_EQUAL, mod_revision=1)
    assert holds(key=b"x", target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)
    assert not holds(key=b"x", target=Compare.VALUE, result=Compare.NOT_EQUAL, value=b"c")
    assert holds(key=b"a", range_end=b"z", target=Compare.VERSION, result=Compare.GREATER, version=0)


def test_the_model_reads_past_revisions_unless_they_are_compacted() -> None:
    commands = Commands()
    for value in (b"a", b"b", b"c"):
        commands.put(value)
    compact = rpc_pb2.CompactionRequest(revision=3)
    assert commands.execute(CommandKind.COMPACT, compact) != [COMPACTED]
    assert commands.execute(CommandKind.COMPACT, compact) == [COMPACTED]
    request = RangeRequest(key=b"a", range_end=b"z", revision=3)
    found = commands.model.read(request, 3)
    assert found is not None
    found.header.revision = 4
    assert [kv.value for kv in found.kvs] == [b"b"]
    body = found.SerializeToString()
    check_read(commands.model, request, body, 3)
    with pytest.raises(Violation, match="after the compaction at revision 4"):
        check_read(commands.model, request, body, 4)
    found.kvs[0].version = 9
    with pytest.raises(Violation, match=r"returned .*; expected"):
        check_read(commands.model, request, found.SerializeToString(), 3)
