"""Compares the members' state machines with the `model`: every response and revision, and periodically all keys."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError, Message

from plasmacloud.base.errors import StorageError
from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.chainfire.mvcc.key_index import bound
from plasmacloud.chainfire.mvcc.records import is_tombstone
from plasmacloud.chainfire.state.cluster_version import NEWEST
from plasmacloud.chainfire.state.state_machine import Results, StateMachine
from plasmacloud.chainfire.state.state_meta import Applied
from plasmacloud.raft_storage.entry import Entry
from plasmacloud.rpc.proto import kv_pb2, rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import RangeRequest
from plasmacloud.sim.model import Answer, Executed, Model, same_state
from plasmacloud.sim.upgrades import check_known
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember

Told = Callable[[StateMachine, Entry, tuple[int, int] | None, Results], None]


def _wrong(what: str) -> Violation:
    return Violation("the store does what the model does", what)


class WatchedMachine(StateMachine):
    """A `StateMachine` that reports each entry that it applies."""

    on_executed: Told
    program = NEWEST  # the highest cluster version that the member's release supports
    checksum_before = (0, 0)  # the revision and running checksum after the previous entry
    _begun: tuple[Entry, tuple[int, int] | None] | None = None

    def begin(self, entry: Entry, *, local_origin: tuple[int, int] | None = None) -> Results | None:
        check_known(entry, self.program, self.member_id)
        self._begun = (entry, local_origin) if entry.index > self.applied_index else None
        return super().begin(entry, local_origin=local_origin)  # calls go_on()

    def resume(self) -> Results | None:
        results = super().resume()
        if results is not None and self._begun is not None:
            (entry, local_origin), self._begun = self._begun, None
            self.on_executed(self, entry, local_origin, results)
            self.checksum_before = self.store.revision, self.store.change_crc
        return results


def check_executed(
    model: Model, machine: StateMachine, entry: Entry, local_origin: tuple[int, int] | None, results: Results
) -> None:
    """Check an applied entry and its results for local clients against the model. Raises `Violation` on a mismatch."""
    executed = model.executed(entry, machine.cluster.departed)
    if executed is None:
        return
    who = f"entry {entry.index} on member {machine.member_id:x}"
    if executed.leases is not None:
        _check_lease_ended(model, machine, executed, who)
    if machine.store.revision != executed.revision:
        raise _wrong(f"{who}: the store is at revision {machine.store.revision}; expected {executed.revision}")
    if isinstance(machine, WatchedMachine):
        revision, checksum = machine.checksum_before
        if revision and revision != machine.store.revision and checksum == machine.store.change_crc:
            raise Violation(
                "every change is in the checksum",
                f"{who}: the revision changed, but the checksum is still {checksum:x}",
            )
    expected = executed.answers.get(local_origin, []) if local_origin is not None else []
    if not expected and entry.kind.name != "COMMANDS":
        return
    if [seq for seq, _ in results] != [seq for seq, _ in expected]:
        raise _wrong(
            f"{who} executed the local commands {[seq for seq, _ in results]}; expected {[seq for seq, _ in expected]}"
        )
    for (seq, applied), (_, answer) in zip(results, expected, strict=True):
        _check_answer(f"{who}, command {seq}", machine, applied, answer)


def _check_lease_ended(model: Model, machine: StateMachine, executed: Executed, who: str) -> None:
    """Compare all keys and leases with the model after an entry has ended a lease."""
    store, state = machine.store, model.states.get(executed.revision)
    living = [store.newest_record(key) for key in store.index.order]
    kvs = [kv_pb2.KeyValue.FromString(record) for record in living if record is not None]
    if store.leases.saved() != executed.leases or (state is not None and not same_state(state, kvs)):
        raise Violation(
            "an ended lease deletes exactly its keys",
            f"{who}: leases {sorted(store.leases.saved())}, keys {[kv.key for kv in kvs]}; expected "
            f"{sorted(executed.leases or ())}, {sorted(state or ())}",
        )


def _check_answer(what: str, machine: StateMachine, applied: Applied, answer: Answer) -> None:
    if answer is None:
        return
    if isinstance(answer, RefusalKind) or applied.error is not None:
        if applied.error != answer:
            raise _wrong(f"{what}: the result is {applied.error or 'success'}; expected {answer}")
        return
    try:
        found = type(answer).FromString(applied.body)
    except DecodeError:
        raise _wrong(f"{what}: the response is not a valid {type(answer).__name__}") from None
    header = found.header  # type: ignore[attr-defined]
    told = header.cluster_id, header.member_id, header.raft_term
    if told != (machine.cluster.cluster_id, machine.member_id, machine.applied_term):
        raise _wrong(f"{what}: the response header has the wrong (cluster ID, member ID, term): {told}")
    header.cluster_id = header.member_id = header.raft_term = 0
    _compare(what, found, answer)


def _compare(what: str, found: Message, expected: Message) -> None:
    if found != expected:
        raise _wrong(f"{what} returned {_short(found)}; expected {_short(expected)}")


def _short(message: Message) -> str:
    return " ".join(str(message).split())[:400]


def check_read(model: Model, request: RangeRequest, body: bytes, compacted: int) -> None:
    """Check a range response against the model, and raise `Violation` on a mismatch.

    ``compacted`` is the highest compaction that had been acknowledged when the request was sent.
    """
    found = rpc_pb2.RangeResponse.FromString(body)
    revision = max(request.revision, 0) or found.header.revision
    if revision < compacted:
        raise _wrong(f"a read at revision {revision} succeeded after the compaction at revision {compacted}")
    expected = model.read(request, revision)
    if expected is None:
        return
    expected.header.CopyFrom(found.header)
    _compare(f"{_short(request)} at revision {revision}", found, expected)


def check_store(model: Model, member: "RunningMember") -> None:
    """Compare all live keys with the model. The member must not be partway through an entry."""
    store = member.machine.store
    _check_forgotten(member)
    state = model.states.get(store.revision)
    if state is None:
        return
    try:
        records = [store.newest_record(key) for key in store.index.order]
    except StorageError:
        return  # an injected corruption, which the member detects if it ever reads the record
    if not same_state(state, [kv_pb2.KeyValue.FromString(record) for record in records if record is not None]):
        raise _wrong(f"the keys of member {member.raft.id:x} differ from the model at revision {store.revision}")


def _check_forgotten(member: "RunningMember") -> None:
    """Check that compaction left at most one old version of each live key and none of a deleted key."""
    store = member.machine.store
    if store.compaction is not None or store.compact_revision < 0:
        return
    limit = bound(store.compact_revision - 1)
    for key in (*store.index.live, *store.index.tombstones):
        past = [identity for identity in store.index.ids(key) if identity < limit]
        if len(past) > 1 or (past and is_tombstone(past[0])):
            raise Violation(
                "what is compacted is removed",
                f"member {member.raft.id:x} still has {len(past)} older versions of {key!r} after finishing the "
                f"compaction at revision {store.compact_revision}",
            )
