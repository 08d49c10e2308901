"""Attaching keys to leases and revoking them, by example and against a dictionary model."""

from collections.abc import Callable

import pytest
from dict_store import DictStore, new_machine
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from plasmacloud.chainfire.mvcc.errors import LEASE_EXISTS, LEASE_NOT_FOUND, RpcRefusal
from plasmacloud.chainfire.mvcc.lease_table import Lease
from plasmacloud.chainfire.mvcc.slices import finish
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.chainfire.state import cluster_version
from plasmacloud.chainfire.state.commands import encode_batch
from plasmacloud.chainfire.state.lease_commands import STALE_EXPIRY, encode_expiry
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import Applied
from plasmacloud.rpc.proto.rpc_pb2 import (
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)

TERM = 3


@pytest.fixture
def store() -> MvccStore:
    store = new_machine().store
    grant(store, 7)
    return store


def grant(store: MvccStore, lease: int, ttl_s: int = 60) -> LeaseGrantResponse:
    return LeaseGrantResponse.FromString(store.grant(LeaseGrantRequest(ID=lease, TTL=ttl_s), 1))


def put(store: MvccStore, key: bytes, lease: int = 0, *, ignore_lease: bool = False) -> None:
    store.put(PutRequest(key=key, value=b"v", lease=lease, ignore_lease=ignore_lease))


def attached(store: MvccStore, lease: int = 7) -> set[bytes]:
    found = store.leases.get(lease)
    assert found is not None
    return found.keys


def live_keys(store: MvccStore, revision: int = 0) -> list[bytes]:
    reply = RangeResponse.FromString(store.range(RangeRequest(key=b"\0", range_end=b"\0", revision=revision)))
    return [kv.key for kv in reply.kvs]


def test_a_key_belongs_to_the_lease_of_its_newest_put(store: MvccStore) -> None:
    grant(store, 8)
    put(store, b"a", 7)
    assert attached(store) == {b"a"}
    put(store, b"a", 8)
    assert (attached(store), attached(store, 8)) == (set(), {b"a"})
    put(store, b"a", ignore_lease=True)
    assert attached(store, 8) == {b"a"}
    put(store, b"a")
    assert attached(store, 8) == set()


def test_a_deleted_key_belongs_to_no_lease(store: MvccStore) -> None:
    put(store, b"a", 7)
    put(store, b"b", 7)
    store.delete_range(DeleteRangeRequest(key=b"a"))
    assert attached(store) == {b"b"}
    put(store, b"a")
    finish(store.revoke_work(store.leases.get(7)))
    assert live_keys(store) == [b"a"]


def test_the_keys_of_a_lease_are_deleted_in_one_revision_in_their_order(store: MvccStore) -> None:
    for key in (b"c", b"a", b"b"):
        put(store, key, 7)
    put(store, b"stays")
    before = store.revision
    finish(store.revoke_work(store.leases.get(7)))
    assert store.revision == before + 1
    assert live_keys(store) == [b"stays"]
    assert live_keys(store, before) == [b"a", b"b", b"c", b"stays"]
    assert store.index.tombstones[b"a"] < store.index.tombstones[b"b"] < store.index.tombstones[b"c"]
    assert 7 not in store.leases


def test_revoking_a_lease_without_keys_keeps_the_revision(store: MvccStore) -> None:
    before = store.revision
    finish(store.revoke_work(store.leases.get(7)))
    assert store.revision == before


def test_readers_see_all_keys_of_a_lease_until_its_sliced_revocation_ends(store: MvccStore) -> None:
    store.chunk_keys = 1
    for key in (b"a", b"b"):
        put(store, key, 7)
    work = store.revoke_work(store.leases.get(7))
    next(work)
    assert live_keys(store) == [b"a", b"b"]
    assert attached(store) == {b"a", b"b"}
    finish(work)
    assert live_keys(store) == []


def test_duplicate_grants_and_unknown_leases_are_refused(store: MvccStore) -> None:
    for refused, act in (
        (LEASE_EXISTS, lambda: grant(store, 7)),
        (LEASE_NOT_FOUND, lambda: grant(store, 0)),
        (LEASE_NOT_FOUND, lambda: finish(store.revoke_work(store.leases.get(8)))),
        (LEASE_NOT_FOUND, lambda: put(store, b"a", 8)),
    ):
        assert_refused(refused(), act)


def assert_refused(expected: RpcRefusal, act: Callable[[], object]) -> None:
    with pytest.raises(RpcRefusal) as refused:
        act()
    assert refused.value == expected


def execute(machine: StateMachine, kind: CommandKind, body: bytes, *, term: int = TERM) -> Applied:
    session = machine.sessions.get(1)
    seq = 1 if session is None else session.last_seq + 1
    data = encode_batch(1, 1, seq, [(kind, body)])
    ((_, applied),) = machine.apply(machine.applied_index + 1, term, data, local_origin=(1, 1))
    return applied


def test_an_expiry_decided_in_an_earlier_term_is_refused() -> None:
    """The next leader has restarted the TTL, and may have confirmed later renewals."""
    machine = new_machine()
    execute(machine, CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=7, TTL=60).SerializeToString())
    (lease,) = machine.store.leases
    late = execute(machine, CommandKind.LEASE_EXPIRE, encode_expiry(TERM, lease), term=TERM + 1)
    assert late.error == STALE_EXPIRY
    assert 7 in machine.store.leases
    assert execute(machine, CommandKind.LEASE_EXPIRE, encode_expiry(TERM + 1, lease), term=TERM + 1).error is None
    assert 7 not in machine.store.leases


def test_a_stale_expiry_does_not_revoke_a_new_lease_with_the_same_id() -> None:
    machine = new_machine()
    body = LeaseGrantRequest(ID=7, TTL=60).SerializeToString()
    execute(machine, CommandKind.LEASE_GRANT, body)
    (judged,) = machine.store.leases
    execute(machine, CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7).SerializeToString())
    execute(machine, CommandKind.LEASE_GRANT, body)
    assert execute(machine, CommandKind.LEASE_EXPIRE, encode_expiry(TERM, judged)).error == LEASE_NOT_FOUND
    assert 7 in machine.store.leases


def test_cluster_version_1_refuses_lease_grants() -> None:
    machine = new_machine(version=cluster_version.FIRST)
    refused = execute(machine, CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=7, TTL=60).SerializeToString())
    assert refused.error == cluster_version.NO_LEASES_YET


KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
LEASES = st.sampled_from([1, -1, 1 << 60])


class LeasesAgainstDictionary(RuleBasedStateMachine):
    """``held``: key -> lease, 0 for none. Restarts derive the keys of a lease from the records."""

    @initialize(slice_keys=st.sampled_from([1, 1000]))
    def begin(self, slice_keys: int) -> None:
        self.disk = DictStore()
        self.slice_keys = slice_keys
        self.open()
        self.leases: dict[int, int] = {}
        self.held: dict[bytes, int] = {}

    def open(self) -> None:
        self.machine = new_machine(self.disk)
        self.machine.set_slice(self.slice_keys)

    @rule(lease=LEASES, ttl_s=st.integers(1, 100))
    def grant(self, lease: int, ttl_s: int) -> None:
        applied = execute(
            self.machine, CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString()
        )
        assert (applied.error == LEASE_EXISTS) == (lease in self.leases)
        self.leases.setdefault(lease, ttl_s)

    @rule(lease=LEASES, expired=st.booleans())
    def revoke(self, lease: int, expired: bool) -> None:
        found = self.machine.store.leases.get(lease) or Lease(lease, 1, 0)
        body = encode_expiry(TERM, found) if expired else LeaseRevokeRequest(ID=lease).SerializeToString()
        applied = execute(self.machine, CommandKind.LEASE_EXPIRE if expired else CommandKind.LEASE_REVOKE, body)
        assert (applied.error == LEASE_NOT_FOUND) == (lease not in self.leases)
        self.leases.pop(lease, None)
        self.held = {key: holder for key, holder in self.held.items() if holder != lease}

    @rule(key=KEYS, lease=st.one_of(st.just(0), LEASES), in_txn=st.booleans())
    def put(self, key: bytes, lease: int, in_txn: bool) -> None:
        request = PutRequest(key=key, value=b"v", lease=lease)
        kind, body = CommandKind.PUT, request.SerializeToString()
        if in_txn:
            txn = TxnRequest(success=[RequestOp(request_put=request)])
            kind, body = CommandKind.TXN, txn.SerializeToString()
        applied = execute(self.machine, kind, body)
        possible = not lease or lease in self.leases
        assert (applied.error is None) == possible
        if possible:
            self.held[key] = lease

    @precondition(lambda self: self.held)
    @rule(data=st.data())
    def put_and_keep_the_lease(self, data: st.DataObject) -> None:
        key = data.draw(st.sampled_from(sorted(self.held)))
        request = PutRequest(key=key, value=b"w", ignore_lease=True)
        assert execute(self.machine, CommandKind.PUT, request.SerializeToString()).error is None

    @rule(key=KEYS, end=st.sampled_from([b"", b"c", b"\0"]))
    def delete(self, key: bytes, end: bytes) -> None:
        request = DeleteRangeRequest(key=key, range_end=end)
        execute(self.machine, CommandKind.DELETE_RANGE, request.SerializeToString())
        for each in list(self.held):
            if each == key if not end else key <= each and (end == b"\0" or each < end):
                del self.held[each]

    @rule()
    def restart(self) -> None:
        before = self.machine.state_hash()
        self.disk.commit(self.machine.take_checkpoint())
        self.open()
        assert self.machine.state_hash() == before

    @invariant()
    def same(self) -> None:
        if not hasattr(self, "held"):
            return
        store = self.machine.store
        assert {lease.id: lease.ttl_s for lease in store.leases} == self.leases
        assert store.leases.of_key == {key: lease for key, lease in self.held.items() if lease}
        for lease in store.leases:
            assert lease.keys == {key for key, holder in self.held.items() if holder == lease.id}
        assert live_keys(store) == sorted(self.held)


LeasesAgainstDictionary.TestCase.settings = settings(max_examples=100, stateful_step_count=40, deadline=None)
TestLeasesAgainstDictionary = LeasesAgainstDictionary.TestCase
