"""Membership as replicated state: the effect of each command, its refusals, and the invariants."""

import random

import pytest
from dict_store import DictStore, new_machine
from hypothesis import given, settings
from hypothesis import strategies as st

from plasmacloud.base.address import Address
from plasmacloud.chainfire.mvcc.errors import RefusalKind, RpcRefusal
from plasmacloud.chainfire.state import cluster_state as rules
from plasmacloud.chainfire.state.cluster_state import BadClusterState, ClusterState
from plasmacloud.chainfire.state.commands import CommandError, encode_batch
from plasmacloud.chainfire.state.member_commands import (
    AddMember,
    CommandKind,
    MemberCommand,
    PromoteMember,
    Refused,
    RemoveMember,
    UpdateMember,
    encode_member_command,
)
from plasmacloud.chainfire.state.members import Publication, found_cluster
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import Applied
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import make_entry
from plasmacloud.rpc.proto.rpc_pb2 import MemberAddResponse, MemberListResponse, PutRequest
from plasmacloud.rpc.status import StatusCode

THREE = found_cluster("n1=10.0.0.1:2380,n2=10.0.0.2:2380,n3=10.0.0.3:2380", "t")
N1, N2, N3 = (THREE.member(name).id for name in ("n1", "n2", "n3"))
KINDS = {
    AddMember: CommandKind.MEMBER_ADD,
    RemoveMember: CommandKind.MEMBER_REMOVE,
    UpdateMember: CommandKind.MEMBER_UPDATE,
    PromoteMember: CommandKind.MEMBER_PROMOTE,
    Refused: CommandKind.REFUSED,
}


def peer_addresses(number: int) -> tuple[Address, ...]:
    return (Address(f"10.0.0.{number}", 2380),)


def change(state: ClusterState, command: MemberCommand, index: int = 7) -> int:
    return state.apply(KINDS[type(command)], encode_member_command(command), index)


def refusal(state: ClusterState, command: MemberCommand) -> RpcRefusal:
    before = state.encode()
    with pytest.raises(RpcRefusal) as refused:
        change(state, command)
    assert state.encode() == before, "a refused command changes nothing"
    return refused.value


def three_voters() -> ClusterState:
    return ClusterState.founded(THREE)


def test_initial_members_are_voters() -> None:
    state = three_voters()
    assert state.conf == ConfState(voters=frozenset({N1, N2, N3}))
    assert {member.name for member in state.members} == {"n1", "n2", "n3"}
    assert [member.id for member in state.members] == sorted((N1, N2, N3))


def test_a_new_member_is_a_learner_and_counts_in_no_quorum() -> None:
    state = three_voters()
    new = change(state, AddMember(peer_addresses(4), "n4"))
    assert state.conf.learners == {new}
    assert state.conf.voters == {N1, N2, N3}
    member = state.get(new)
    assert member is not None
    assert (member.is_learner, member.promote, member.started, member.name) == (True, True, False, "n4")
    assert peer_addresses(4)[0] in member.peers


def test_member_ids_are_deterministic_and_never_reused() -> None:
    ids = [change(state, AddMember(peer_addresses(4)), index=9) for state in (three_voters(), three_voters())]
    assert ids[0] == ids[1]
    state = three_voters()
    seen = set()
    for index in range(10, 60):
        new = change(state, AddMember(peer_addresses(4)), index)
        change(state, RemoveMember(new), index)
        seen.add(new)
    assert len(seen) == 50
    assert state.departed.keys() == seen


def test_promotion_makes_a_voter_and_clears_the_promote_flag() -> None:
    state = three_voters()
    new = change(state, AddMember(peer_addresses(4)))
    assert change(state, PromoteMember(new)) == new
    assert new in state.conf.voters
    member = state.get(new)
    assert member is not None
    assert not member.is_learner
    assert not member.promote


def test_a_replacement_changes_two_voters_in_one_joint_step() -> None:
    state = three_voters()
    new = change(state, AddMember(peer_addresses(4), "n4", replaces=N3))
    change(state, PromoteMember(new))
    assert state.conf.joint
    assert state.conf.auto_leave
    assert N3 in state, "it still votes in the outgoing half"
    assert refusal(state, RemoveMember(N1)) == rules.CHANGE_UNDER_WAY()
    assert refusal(state, AddMember(peer_addresses(5))) == rules.CHANGE_UNDER_WAY()
    assert state.apply(CommandKind.LEAVE_JOINT, b"", 12) == 0
    assert state.conf == ConfState(voters=frozenset({N1, N2, new}))
    assert N3 not in state
    assert state.departed == {N3: 12}
    assert state.apply(CommandKind.LEAVE_JOINT, b"", 13) == 0, "leaving the joint configuration twice must be harmless"


def test_replacing_an_already_removed_member_is_a_plain_promotion() -> None:
    state = three_voters()
    new = change(state, AddMember(peer_addresses(4), replaces=N3))
    change(state, RemoveMember(N3))
    change(state, PromoteMember(new))
    assert state.conf == ConfState(voters=frozenset({N1, N2, new}))


def test_learners_can_be_added_up_to_the_limit() -> None:
    state = three_voters()
    new = [change(state, AddMember(peer_addresses(10 + n), promote=False), 20 + n) for n in range(rules.MAX_LEARNERS)]
    assert state.conf.learners == set(new)
    assert refusal(state, AddMember(peer_addresses(99), promote=False)) == rules.TOO_MANY_LEARNERS()


def test_the_voter_limit_counts_learners_that_await_promotion() -> None:
    state = three_voters()
    for n in range(rules.MAX_VOTERS - 3):
        change(state, AddMember(peer_addresses(10 + n)), 20 + n)
    assert refusal(state, AddMember(peer_addresses(99))) == rules.TOO_MANY_VOTERS()
    change(state, AddMember(peer_addresses(99), promote=False), 90)
    change(state, AddMember(peer_addresses(98), replaces=N1), 91)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (AddMember(peer_addresses(1)), rules.PEER_URL_EXISTS()),
        (AddMember((*peer_addresses(9), *peer_addresses(2))), rules.PEER_URL_EXISTS()),
        (AddMember(()), rules.BAD_MEMBER_URLS()),
        (AddMember(peer_addresses(4), replaces=77), rules.MEMBER_NOT_FOUND()),
        (RemoveMember(77), rules.MEMBER_NOT_FOUND()),
        (RemoveMember(0), rules.MEMBER_NOT_FOUND()),
        (UpdateMember(77, ()), rules.MEMBER_NOT_FOUND()),
        (UpdateMember(N1, ()), rules.BAD_MEMBER_URLS()),
        (UpdateMember(N1, peer_addresses(2)), rules.PEER_URL_EXISTS()),
        (PromoteMember(77), rules.MEMBER_NOT_FOUND()),
        (PromoteMember(N1), rules.NOT_A_LEARNER()),
    ],
)
def test_invalid_membership_changes_are_refused(command: MemberCommand, expected: RpcRefusal) -> None:
    assert refusal(three_voters(), command) == expected


def test_the_last_voter_cannot_be_removed() -> None:
    state = three_voters()
    learner = change(state, AddMember(peer_addresses(4)))
    for member in (N1, N2):
        change(state, RemoveMember(member))
    assert refusal(state, RemoveMember(N3)) == rules.NOT_ENOUGH_STARTED()
    change(state, RemoveMember(learner))
    assert state.conf == ConfState(voters=frozenset({N3}))


def test_updating_peer_addresses_frees_the_old_ones() -> None:
    state = three_voters()
    assert change(state, UpdateMember(N1, peer_addresses(1))) == N1
    change(state, UpdateMember(N1, (*peer_addresses(8), *peer_addresses(9))))
    member = state.get(N1)
    assert member is not None
    assert member.peer_urls() == ("http://10.0.0.8:2380", "http://10.0.0.9:2380")
    assert member.peer == peer_addresses(8)[0]
    change(state, AddMember(peer_addresses(1)))


def test_a_publication_sets_the_name_client_urls_and_store_id() -> None:
    state = three_voters()
    new = change(state, AddMember(peer_addresses(4)))
    state.publish(Publication(new, ("http://10.0.0.4:2379",), "n4", store_id=5))
    state.publish(Publication(new, ("http://10.0.0.4:4379",)))
    member = state.get(new)
    assert member is not None
    assert (member.name, member.client_urls, member.store_id) == ("n4", ("http://10.0.0.4:4379",), 5)


def test_a_publication_with_a_different_store_id_is_refused() -> None:
    state = three_voters()
    state.publish(Publication(N1, ("http://10.0.0.1:2379",), "n1", store_id=5))
    with pytest.raises(RpcRefusal) as refused:
        state.publish(Publication(N1, ("http://10.0.0.1:2379",), "n1", store_id=6))
    assert refused.value == rules.STORE_ID_MISMATCH()
    with pytest.raises(RpcRefusal):
        state.publish(Publication(77, ("http://10.0.0.1:2379",)))


def test_the_state_survives_encoding_and_forgets_old_departures() -> None:
    state = three_voters()
    for index in range(10, 1020):
        change(state, RemoveMember(change(state, AddMember(peer_addresses(4)), index)), index)
    new = change(state, AddMember(peer_addresses(4), "n4", replaces=N2), 5000)
    change(state, PromoteMember(new), 5001)
    again = ClusterState.decode(state.encode())
    assert again.encode() == state.encode()
    assert (again.members, again.conf, again.departed) == (state.members, state.conf, state.departed)
    assert len(state.departed) == 1000
    assert again.at_start().encode() == three_voters().encode()
    for garbage in (b"", b"\x80", state.encode()[:-3]):
        with pytest.raises(BadClusterState):
            ClusterState.decode(garbage)


# Membership in the state machine


def machine_of_three(store: DictStore | None = None) -> StateMachine:
    return StateMachine.restore(
        store or DictStore(), cluster_id=THREE.cluster_id, member_id=N1, founding=ClusterState.founded(THREE)
    )


class Log:
    """Commands of one member, one entry each."""

    def __init__(self, machine: StateMachine, origin: int = N1) -> None:
        self.machine = machine
        self.origin = (origin, 1)
        self.seq = 0
        self.entries: list[bytes] = []

    def __call__(self, command: MemberCommand, kind: EntryKind = EntryKind.MEMBERSHIP) -> Applied:
        self.seq += 1
        data = encode_batch(*self.origin, self.seq, [(KINDS[type(command)], encode_member_command(command))])
        self.entries.append(data)
        entry = make_entry(1, self.machine.applied_index + 1, kind, data)
        ((seq, applied),) = self.machine.apply_entry(entry, local_origin=self.origin)
        assert seq == self.seq
        return applied


def test_membership_replies_have_etcds_format() -> None:
    log = Log(machine_of_three())
    reply = MemberAddResponse.FromString(log(AddMember(peer_addresses(4), "n4")).body)
    assert reply.header.cluster_id == THREE.cluster_id
    assert reply.header.member_id == N1
    assert not reply.header.revision
    assert list(reply.member.peerURLs) == ["http://10.0.0.4:2380"]
    assert (reply.member.name, reply.member.isLearner) == ("", True), "etcd shows no name before the start"
    assert len(reply.members) == 4
    promoted = MemberListResponse.FromString(log(PromoteMember(reply.member.ID)).body)
    assert sum(member.isLearner for member in promoted.members) == 0
    assert log(PromoteMember(reply.member.ID)).error == rules.NOT_A_LEARNER


def test_a_membership_command_outside_a_membership_entry_is_refused() -> None:
    machine = machine_of_three()
    before = machine.cluster.encode()
    assert Log(machine)(AddMember(peer_addresses(4)), EntryKind.COMMANDS).error == rules.CHANGE_UNDER_WAY
    assert machine.cluster.encode() == before


def test_an_entry_applies_at_most_one_membership_change() -> None:
    machine = machine_of_three()
    adds = [(CommandKind.MEMBER_ADD, encode_member_command(AddMember(peer_addresses(n)))) for n in (1, 4, 5)]
    data = encode_batch(N1, 1, 1, adds)
    results = machine.apply(1, 1, data, local_origin=(N1, 1), membership=True)
    errors = [applied.error for _, applied in results]
    assert errors == [rules.PEER_URL_EXISTS, None, rules.CHANGE_UNDER_WAY]
    assert len(machine.cluster.conf.learners) == 1


def test_a_change_that_arrives_twice_is_executed_once() -> None:
    machine = machine_of_three()
    log = Log(machine)
    log(AddMember(peer_addresses(4)))
    before = machine.cluster.encode()
    entry = make_entry(1, 2, EntryKind.MEMBERSHIP, log.entries[0])
    assert machine.apply_entry(entry, local_origin=log.origin) == []
    assert machine.cluster.encode() == before


def test_a_command_refused_by_the_leader_consumes_its_sequence_number() -> None:
    machine = machine_of_three()
    log = Log(machine)
    applied = log(Refused(StatusCode.UNAVAILABLE, "etcdserver: unhealthy cluster"), EntryKind.COMMANDS)
    assert applied.error == RefusalKind(StatusCode.UNAVAILABLE, "etcdserver: unhealthy cluster")
    assert log(AddMember(peer_addresses(4))).error is None


def test_commands_of_a_removed_member_are_not_executed() -> None:
    machine = machine_of_three()
    put = encode_batch(N3, 1, 1, [(CommandKind.PUT, PutRequest(key=b"a", value=b"1").SerializeToString())])
    machine.apply(1, 1, put)
    Log(machine)(RemoveMember(N3))
    assert N3 not in machine.sessions
    revision = machine.store.revision
    machine.apply(3, 1, put)  # A duplicate must not reopen the deleted session.
    assert machine.store.revision == revision
    assert N3 not in machine.sessions


def test_a_damaged_membership_entry_stops_the_member() -> None:
    with pytest.raises(CommandError):
        machine_of_three().apply_entry(make_entry(1, 1, EntryKind.MEMBERSHIP, b"?"))


def test_a_malformed_membership_command_is_refused() -> None:
    machine = machine_of_three()
    data = encode_batch(N1, 1, 1, [(CommandKind.MEMBER_ADD, b"\xc1"), (CommandKind.REFUSED, b"\xc1")])
    results = machine.apply(1, 1, data, local_origin=(N1, 1), membership=True)
    assert [applied.error is not None for _, applied in results] == [True, True]


def test_checkpoints_hold_the_membership() -> None:
    disk = DictStore()
    machine = machine_of_three(disk)
    log = Log(machine)
    log(AddMember(peer_addresses(4), "n4"))
    checkpoint = machine.take_checkpoint()
    assert checkpoint.conf == machine.cluster.conf
    disk.commit(checkpoint)
    machine.checkpoint_done()
    log(AddMember(peer_addresses(5), "n5"))
    assert len(checkpoint.conf.learners) == 1, "later changes must not alter a checkpoint"
    restored = machine_of_three(disk)
    assert restored.cluster.conf == checkpoint.conf
    restored.apply_entry(make_entry(1, 2, EntryKind.MEMBERSHIP, log.entries[1]))
    assert restored.state_hash() == machine.state_hash()
    assert new_machine().cluster.members == (), "a machine without initial members has no members"


commands = st.one_of(
    st.builds(AddMember, st.integers(1, 12).map(peer_addresses), st.just(""), st.booleans(), st.integers(0, 6)),
    st.builds(RemoveMember, st.integers(0, 6)),
    st.builds(PromoteMember, st.integers(0, 6)),
    st.builds(UpdateMember, st.integers(0, 6), st.integers(1, 12).map(peer_addresses)),
    st.none(),
)


@settings(max_examples=200, deadline=None)
@given(st.lists(commands, max_size=40), st.randoms(use_true_random=False))
def test_random_membership_changes_replay_identically_and_keep_quorums_overlapping(
    script: list[MemberCommand | None], rng: random.Random
) -> None:
    """The invariants hold for any command sequence, and a replay from any checkpoint reaches the same state."""
    state = ClusterState.founded(THREE)
    replay = ClusterState.founded(THREE)
    for index, command in enumerate(script, start=1):
        before = state.conf
        ids = [0, 77, *sorted(member.id for member in state.members)]
        if command is None:
            kind, body = CommandKind.LEAVE_JOINT, b""
        else:
            fields = {name: getattr(command, name) for name in command.__struct_fields__}
            for name in ("member_id", "replaces"):
                if name in fields:
                    fields[name] = ids[fields[name] % len(ids)]
            kind, body = KINDS[type(command)], encode_member_command(type(command)(**fields))
        outcomes = []
        for member in (state, replay):
            try:
                outcomes.append(member.apply(kind, body, index))
            except RpcRefusal as refused:
                outcomes.append((refused.code, refused.message))
        assert outcomes[0] == outcomes[1]
        if rng.random() < 0.3:
            replay = ClusterState.decode(replay.encode())
        assert replay.encode() == state.encode()
        after = state.conf
        after.check()
        assert after.voters
        assert {member.id for member in state.members} == after.all_members()
        assert not state.departed.keys() & after.all_members()
        peers = [peer for member in state.members for peer in member.peers]
        assert len(peers) == len(set(peers)), "an address belongs to one member"
        if not before.joint and not after.joint:
            assert len(before.voters ^ after.voters) <= 1, "quorums of neighbouring configurations overlap"
        if before.joint:
            assert after == before or after == ConfState(voters=before.voters, learners=before.learners)
