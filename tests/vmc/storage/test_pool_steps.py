"""A pool's next step in a first start, a failover, a stop and a deletion, and its two invariants."""

import msgspec
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.disks.steps import (
    Close,
    DiskState,
    Make,
    Note,
    Open,
    Remove,
    Step,
    Vm,
    Write,
    next_step,
)

UUID = "0123456789abcdef"
SPEC = VmSpec(name="web", uuid=UUID, image="ticker")
ADDRESS = "10.0.0.9:10809"


def owner(generation: int, host: str = "h1", phase: Phase = Phase.FENCING) -> Owner:
    return Owner(uuid=UUID, generation=generation, phase=phase, host=host)


def step(vm: Vm, disk: DiskState) -> Step | None:
    return next_step(vm, disk, pool="default", address=ADDRESS)


def test_the_first_start_creates_the_disk():
    vm = Vm(name="web", spec=SPEC, owner=owner(1))
    assert step(vm, DiskState()) == Note(1)
    assert step(vm, DiskState(generation=1)) == Make("ticker", 0)
    assert step(vm, DiskState(generation=1, exists=True)) == Open(1)
    written = step(vm, DiskState(generation=1, exists=True, open=frozenset({1}), opened_ns=5))
    assert written == Write(Export(uuid=UUID, generation=1, name="web-01234567.g1", address=ADDRESS, opened_ns=5))


def test_a_failover_closes_the_old_export_before_publishing_the_fence_proof():
    vm = Vm(name="web", spec=SPEC, owner=owner(2, "h2"))
    assert step(vm, DiskState(exists=True, generation=1, open=frozenset({1}))) == Note(2)
    assert step(vm, DiskState(exists=True, generation=2, open=frozenset({1}))) == Close(frozenset({1}))
    closed = DiskState(exists=True, generation=2, closed=1, closed_ns=7)
    assert step(vm, closed) == Open(2)
    proof = step(vm, msgspec.structs.replace(closed, open=frozenset({2})))
    assert isinstance(proof, Write)
    assert (proof.export.generation, proof.export.closed, proof.export.closed_ns) == (2, ("web-01234567.g1",), 7)


def test_an_unchanged_export_record_is_not_rewritten():
    disk = DiskState(exists=True, generation=1, open=frozenset({1}))
    written = step(Vm(name="web", spec=SPEC, owner=owner(1)), disk)
    assert isinstance(written, Write)
    assert step(Vm(name="web", spec=SPEC, owner=owner(1), export=written.export), disk) is None


def test_a_vm_without_a_host_has_no_export():
    stopped = Vm(name="web", spec=SPEC, owner=owner(1, host="", phase=Phase.STOPPED))
    assert step(stopped, DiskState(exists=True, generation=1, open=frozenset({1}))) == Close(frozenset({1}), rest=True)
    written = step(stopped, DiskState(exists=True, generation=1, closed=1))
    assert isinstance(written, Write)
    assert written.export.name == ""


def test_a_host_that_is_only_cut_off_keeps_its_export():
    vm = Vm(name="web", spec=SPEC, owner=owner(1, phase=Phase.WAITING))
    written = step(vm, DiskState(exists=True, generation=1, open=frozenset({1})))
    assert isinstance(written, Write)
    assert written.export.name == "web-01234567.g1"


def test_the_highest_generation_is_republished_after_a_store_restore():
    """The pool rewrites its previous record, so that a merely stale view changes nothing."""
    late = Vm(name="web", spec=SPEC, owner=owner(1))
    now = msgspec.structs.replace(late, owner=owner(2))
    disk = DiskState(exists=True, generation=2, open=frozenset({2}))
    told = step(late, disk)
    assert told == step(now, disk)
    assert isinstance(told, Write)
    assert (told.export.generation, told.export.name) == (2, "web-01234567.g2")
    assert step(msgspec.structs.replace(late, export=told.export), disk) is None
    closed = step(late, DiskState(exists=True, generation=2))
    assert isinstance(closed, Write)
    assert (closed.export.generation, closed.export.name) == (2, "")
    assert step(late, DiskState(exists=True, generation=2, open=frozenset({1}))) == Close(frozenset({1}))


def test_a_deleted_vm_loses_its_disk_once_no_host_has_it():
    deleted = msgspec.structs.replace(SPEC, deleted=True)
    running = Vm(name="web", spec=deleted, owner=owner(1, phase=Phase.STOPPING))
    disk = DiskState(exists=True, generation=1, open=frozenset({1}))
    assert isinstance(step(running, disk), Write)
    stopped = Vm(name="web", spec=deleted, owner=owner(1, host="", phase=Phase.STOPPED))
    assert step(stopped, disk) == Close(frozenset({1}), rest=True)
    assert step(stopped, DiskState(exists=True, generation=1)) == Remove()
    assert step(stopped, DiskState()) == Write(Export(uuid=UUID, generation=1, name="", disk_removed=True))


def test_an_error_record_has_the_generation_only_if_the_fence_succeeded():
    vm = Vm(name="web", spec=SPEC, owner=owner(2))
    no_image = step(vm, DiskState(generation=2, problem="no image", problem_of=2))
    assert no_image == Write(Export(uuid=UUID, generation=2, name="", problem="no image"))
    not_closed = step(vm, DiskState(exists=True, generation=2, open=frozenset({1}), problem="busy", problem_of=2))
    assert not_closed == Write(Export(uuid=UUID, generation=0, name="", problem="busy"))


def test_an_error_of_an_older_generation_does_not_delay_a_new_one():
    vm = Vm(name="web", spec=SPEC, owner=owner(3))
    assert step(vm, DiskState(exists=True, generation=2, problem="busy", problem_of=2)) == Note(3)


def test_a_disk_of_another_pool_is_ignored():
    elsewhere = msgspec.structs.replace(SPEC, pool="fast")
    assert step(Vm(name="web", spec=elsewhere, owner=owner(1)), DiskState()) is None


class Rules(RuleBasedStateMachine):
    """Steps in any order with changes of the owner, restarts, deaths of the storage daemon, and old views."""

    def __init__(self) -> None:
        super().__init__()
        self.owners = [owner(1)]
        self.deleted = False
        self.export: Export | None = None
        self.disk = DiskState()
        self.highest = 0

    def change(self, **fields: object) -> None:
        self.disk = msgspec.structs.replace(self.disk, **fields)

    @rule(host=st.sampled_from(["h1", "h2", ""]), more=st.integers(0, 2))
    def the_owner_changes(self, host: str, more: int) -> None:
        self.owners.append(owner(self.owners[-1].generation + more, host))

    @rule()
    def the_storage_daemon_dies(self) -> None:
        self.change(open=frozenset())

    @precondition(lambda self: self.disk.exists)
    @rule()
    def the_server_restarts(self) -> None:
        """The server keeps its metadata and reopens the export of the recorded generation."""
        generation = self.disk.generation
        self.disk = DiskState(exists=True, generation=generation, open=frozenset({generation}))

    @rule(age=st.integers(0, 3), many=st.integers(1, 6), fails=st.booleans())
    def it_works(self, age: int, many: int, fails: bool) -> None:
        view = self.owners[max(0, len(self.owners) - 1 - age)]
        for _ in range(many):
            todo = step(Vm(name="web", spec=SPEC, owner=view, export=self.export), self.disk)
            if fails and todo is not None and not isinstance(todo, Write):
                self.change(problem="failed", problem_of=view.generation)
                fails = False
                continue
            self.do(todo)
        self.change(problem="")

    def do(self, todo: Step | None) -> None:
        match todo:
            case Note(generation):
                assert generation > self.disk.generation
                self.change(generation=generation)
            case Close(generations):
                self.change(open=self.disk.open - generations, closed=max(generations))
            case Make():
                self.change(exists=True)
            case Open(generation):
                assert generation >= self.highest, "an export for a generation lower than one seen before"
                self.change(open=self.disk.open | {generation})
            case Write(export):
                others = self.disk.open - {export.generation}
                assert not export.generation or not others, "the proof is written while an older export is open"
                assert not export.name or export.generation in self.disk.open
                self.export = export
        self.highest = max(self.highest, self.disk.generation)

    @invariant()
    def one_export_at_a_time(self) -> None:
        assert len(self.disk.open) <= 1

    @invariant()
    def it_comes_to_an_end_and_serves_the_owner(self) -> None:
        disk, export, highest = self.disk, self.export, self.highest
        for _ in range(12):
            todo = step(Vm(name="web", spec=SPEC, owner=self.owners[-1], export=self.export), self.disk)
            if todo is None:
                break
            self.do(todo)
        else:
            raise AssertionError("it does not come to an end")
        assert self.export is not None
        assert self.export.generation == self.owners[-1].generation
        assert bool(self.export.name) == bool(self.owners[-1].host)
        self.disk, self.export, self.highest = disk, export, highest


TestRules = Rules.TestCase
TestRules.settings = settings(max_examples=150, stateful_step_count=20, deadline=None)
