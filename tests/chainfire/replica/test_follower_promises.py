"""What a real member tells its leader and its clients, with the test in the role of the leader."""

import contextlib
import math
from unittest import mock

import pytest
from lone_member import NullTransport, environment, started, submit
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.chainfire.config import make_config
from plasmacloud.chainfire.replica import frames
from plasmacloud.chainfire.replica.waiters import NOT_EXECUTED, TIMED_OUT
from plasmacloud.chainfire.services.kv import MaintenanceService
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.raft.codec import decode_message, encode_message
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft_storage.entry import EntryKind
from plasmacloud.raft_storage.entry_codec import make_entry
from plasmacloud.rpc.proto import rpc_pb2
from support.memory_store import asynchronous
from support.wait import DEADLINE_S, wait_until_async


class LeaderLink(NullTransport):
    def __init__(self, **identity):
        super().__init__(**identity)
        self.sent = []

    def set_peer(self, *_):
        pass

    def is_connected(self, _member):
        return True

    def send(self, _member, frame):
        self.sent.append(frame)
        return True

    def messages(self, kind):
        messages = (decode_message(frame[1:]) for frame in self.sent if frame.startswith(frames.RAFT))
        return [message for message in messages if message.type is kind]


def deliver(member, kind, *, connection=0, **fields):
    others, callbacks = sorted(member.raft.conf.voters - {member.raft.id}), member.replica.transport.identity
    callbacks["on_frame"](
        others[connection], frames.RAFT + encode_message(Message(kind, member.raft.id, others[0], 2, **fields))
    )
    callbacks["on_batch_end"]()


@contextlib.asynccontextmanager
async def follower(directory):
    cluster = "n1=127.0.0.1:2,n2=127.0.0.1:3,n3=127.0.0.1:4"
    config = make_config(
        name="n1", data_dir=directory, listen_client="127.0.0.1:1", listen_peer="127.0.0.1:2", initial_cluster=cluster
    )
    config = replace(config, request_timeout_s=DEADLINE_S)
    member, _ = await started(config, replace(environment(), transport=LeaderLink))
    try:
        member.raft.set_timeouts(10**6, 1)
        deliver(member, MessageType.HEARTBEAT)
        await wait_until_async(lambda: member.replica.transport.messages(MessageType.HEARTBEAT_RESPONSE))
        yield member, member.replica.transport
    finally:
        await member.close()


@pytest.mark.interpreted
@asynchronous
async def test_neither_an_append_nor_its_repetition_is_acknowledged_before_a_slow_disk_has_it(tmp_path):
    async with follower(tmp_path) as (member, link):
        with mock.patch.object(member.wal, "append") as held:
            for _ in range(2):
                deliver(
                    member, MessageType.APPEND, index=1, log_term=1, entries=[make_entry(2, 2, EntryKind.EMPTY, b"")]
                )
                await wait_until_async(lambda: not member.raft.has_ready())
        assert not link.messages(MessageType.APPEND_RESPONSE)
        for write in held.call_args_list:
            member.wal.append(*write.args)
        await wait_until_async(lambda: member.fatal.done() or link.messages(MessageType.APPEND_RESPONSE))
        assert (member.fatal.done(), member.wal.durable_index) == (False, 2)


@pytest.mark.interpreted
@asynchronous
async def test_heartbeats_are_answered_while_the_disk_stalls(tmp_path):
    async with follower(tmp_path) as (member, link):
        with mock.patch.object(member.wal, "append") as held:
            deliver(member, MessageType.APPEND, index=1, log_term=1, entries=[make_entry(2, 2, EntryKind.EMPTY, b"")])
            deliver(member, MessageType.HEARTBEAT)
            await wait_until_async(lambda: len(link.messages(MessageType.HEARTBEAT_RESPONSE)) == 2)
        assert (held.called, member.wal.durable_index) == (True, 1), "the event loop has waited for the sync"


@asynchronous
async def test_a_member_that_hears_its_leader_but_cannot_answer_reports_no_leader(tmp_path):
    """Watches rely on this status to leave a member that no longer receives entries."""
    async with follower(tmp_path) as (member, link):
        service = MaintenanceService(
            member.replica, size_bytes=lambda: (0, 0), hand_over_timeout_s=1, make_snapshot=None, directory=tmp_path
        )

        def status():
            service._status(call := mock.Mock(), b"")
            return rpc_pb2.StatusResponse.FromString(call.reply.call_args.args[0])

        with mock.patch.object(link, "is_connected", return_value=False):
            deliver(member, MessageType.HEARTBEAT)
            assert (status().leader, list(status().errors)) == (0, ["etcdserver: no leader"])
        assert status().leader == member.raft.leader_id != 0


@pytest.mark.parametrize("end", ["stop", "deadline", "no leader"])
@asynchronous
async def test_a_write_that_has_reached_the_leader_is_never_reported_as_not_executed(tmp_path, end):
    async with follower(tmp_path) as (member, link):
        answer = submit(member, CommandKind.PUT, rpc_pb2.PutRequest(key=b"a"))
        await wait_until_async(lambda: any(frame.startswith(frames.COMMANDS) for frame in link.sent))
        if end != "stop":
            member.replica.requests.expire(math.inf, leaderless=end == "no leader")
    assert str(answer.exception()) == TIMED_OUT
    assert TIMED_OUT not in NOT_EXECUTED


@asynchronous
async def test_a_late_answer_from_before_a_restart_matches_no_new_read_or_renewal(tmp_path):
    async def questions():
        async with follower(tmp_path) as (member, link):
            member.replica.read(mock.Mock())
            member.replica.leases.ask(1, mock.Mock(), renew=True)
            reads = await wait_until_async(lambda: link.messages(MessageType.READ_INDEX))
            return {reads[0].context, next(frame for frame in link.sent if frame.startswith(frames.LEASE_QUERIES))}

    assert not await questions() & await questions()


@asynchronous
async def test_a_member_cannot_speak_for_another(tmp_path):
    async with follower(tmp_path) as (member, _):
        with pytest.raises(PlasmaError, match="raft message from"):
            deliver(member, MessageType.HEARTBEAT, connection=1)
