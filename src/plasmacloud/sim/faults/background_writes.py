"""Fire-and-forget requests that fault injection uses to add log entries at a chosen moment."""

from plasmacloud.chainfire.state.member_commands import CommandKind, UpdateMember, encode_member_command
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode
from plasmacloud.sim.node import Node


class _IgnoredWaiter:
    """A waiter that ignores the response."""

    done = False

    def reply(self, _body: bytes) -> None:
        """Ignore the response."""

    def fail(self, _code: StatusCode, _message: str) -> None:
        """Ignore the error."""


def write_in_background(node: Node, number: int) -> None:
    """Submit a write on a member, outside the client workload."""
    member, process = node.member, node.process
    if member is not None and process is not None:
        body = rpc_pb2.PutRequest(key=b"flood", value=b"%d" % number).SerializeToString()
        process.loop.enter(member.replica.submit, CommandKind.PUT, body, _IgnoredWaiter())


def change_in_background(node: Node) -> None:
    """Submit a no-op membership change that sets the member's peer addresses to their current values."""
    member, process = node.member, node.process
    mine = None if member is None else member.machine.cluster.get(node.member_id)
    if member is not None and process is not None and mine is not None and mine.peers:
        body = encode_member_command(UpdateMember(node.member_id, mine.peers))
        process.loop.enter(member.replica.submit, CommandKind.MEMBER_UPDATE, body, _IgnoredWaiter())
