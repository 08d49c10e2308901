"""A write is authorized when it is applied, against the users and roles at that point in the log."""

from base64 import b64encode

import pytest
from dict_store import DictStore, new_machine
from google.protobuf.message import Message

from plasmacloud.chainfire.auth import errors
from plasmacloud.chainfire.auth.user_store import Identity
from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.chainfire.state.auth_commands import PASSWORD_CHANGED, LogIn, encode_user
from plasmacloud.chainfire.state.cluster_version import NO_USERS_YET
from plasmacloud.chainfire.state.commands import encode_batch
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.rpc.proto import auth_pb2, rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import (
    AuthRoleRevokePermissionRequest,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

Command = tuple[int, bytes]


class Log:
    """Applies entries of this member's commands."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        if not machine.applied_index:
            machine.skip(1, 1)
        session = machine.sessions.get(6)
        self._seq = 0 if session is None else session.last_seq

    def entry(self, *commands: Command) -> list[RefusalKind | None]:
        """Apply the commands as one entry, and return each one's refusal, or None if it was executed."""
        batch = encode_batch(6, 1, self._seq + 1, commands)
        self._seq += len(commands)
        results = self.machine.apply(self.machine.applied_index + 1, 1, batch, local_origin=(6, 1))
        return [applied.error for _, applied in results]

    def ask(self, kind: CommandKind, request: Message, name: str = "") -> RefusalKind | None:
        return self.entry(self.command(kind, request, name))[0]

    def command(self, kind: CommandKind, request: Message, name: str = "") -> Command:
        """Encode the request as a member does that has just looked up the user."""
        body = request.SerializeToString()
        if not name:
            return kind, body
        who = encode_user(self.machine.users.identity(name))
        return CommandKind.AS_USER, who + bytes([kind]) + body


def permission(key: bytes, end: bytes = b"", kind: int = 2) -> auth_pb2.Permission:
    return auth_pb2.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]


@pytest.fixture
def log() -> Log:
    """Enable auth with two users: root, and ann, who may read and write the range ``a`` to ``b`` and read ``r``."""
    log = Log(new_machine())
    hashed = b64encode(b"hash").decode()
    for kind, request in (
        (CommandKind.USER_ADD, rpc_pb2.AuthUserAddRequest(name="root", hashedPassword=hashed)),
        (CommandKind.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
        (CommandKind.USER_ADD, rpc_pb2.AuthUserAddRequest(name="ann", hashedPassword=hashed)),
        (CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="clerk")),
        (
            CommandKind.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name="clerk", perm=permission(b"a", b"b")),
        ),
        (
            CommandKind.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name="clerk", perm=permission(b"r", kind=0)),
        ),
        (CommandKind.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user="ann", role="clerk")),
        (CommandKind.AUTH_ENABLE, rpc_pb2.AuthEnableRequest()),
    ):
        assert log.ask(kind, request) is None
    return log


def op(request: Message) -> RequestOp:
    name = {PutRequest: "put", RangeRequest: "range", DeleteRangeRequest: "delete_range", TxnRequest: "txn"}
    return RequestOp(**{f"request_{name[type(request)]}": request})  # type: ignore[arg-type]


def in_txn(request: Message) -> TxnRequest:
    """Wrap the request in the untaken branch of a nested transaction."""
    return TxnRequest(success=[op(TxnRequest(failure=[op(request)]))])


ALLOWED = [
    PutRequest(key=b"a", value=b"1"),
    PutRequest(key=b"a", value=b"1", prev_kv=True),
    DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True),
    TxnRequest(compare=[Compare(key=b"r")], success=[op(PutRequest(key=b"a")), op(RangeRequest(key=b"r"))]),
]
DENIED = [
    PutRequest(key=b"r", value=b"1"),
    DeleteRangeRequest(key=b"a", range_end=b"c"),
    DeleteRangeRequest(key=b"a", range_end=b"\0"),
    TxnRequest(compare=[Compare(key=b"x")], success=[op(PutRequest(key=b"a"))]),
    TxnRequest(compare=[Compare(key=b"a", range_end=b"c")]),
    in_txn(PutRequest(key=b"r")),
    in_txn(RangeRequest(key=b"x")),
    in_txn(DeleteRangeRequest(key=b"r")),
]
KINDS = {PutRequest: CommandKind.PUT, DeleteRangeRequest: CommandKind.DELETE_RANGE, TxnRequest: CommandKind.TXN}


def test_requests_are_allowed_or_denied_according_to_the_users_roles(log: Log) -> None:
    for request in ALLOWED:
        assert log.ask(KINDS[type(request)], request, "ann") is None, request
    revision = log.machine.store.revision
    for request in DENIED:
        assert log.ask(KINDS[type(request)], request, "ann") == errors.PERMISSION_DENIED, request
        assert log.ask(KINDS[type(request)], request) == errors.USER_EMPTY, request
    assert log.machine.store.revision == revision
    for request in DENIED:
        assert log.ask(KINDS[type(request)], request, "root") is None, request


def test_a_revoked_permission_denies_later_commands_of_the_same_entry(log: Log) -> None:
    put = log.command(CommandKind.PUT, PutRequest(key=b"a", value=b"1"), "ann")
    revoke = AuthRoleRevokePermissionRequest(role="clerk", key=b"a", range_end=b"b")
    taken = log.command(CommandKind.ROLE_REVOKE_PERMISSION, revoke, "root")
    assert log.entry(put, taken, put) == [None, None, errors.PERMISSION_DENIED]


def test_a_password_change_invalidates_commands_in_flight(log: Log) -> None:
    put = log.command(CommandKind.PUT, PutRequest(key=b"a", value=b"1"), "ann")
    request = rpc_pb2.AuthUserChangePasswordRequest(name="ann", hashedPassword=b64encode(b"new").decode())
    change = log.command(CommandKind.USER_CHANGE_PASSWORD, request, "root")
    assert log.entry(put, change, put) == [None, None, errors.OLD_REVISION]


def test_enabling_or_disabling_auth_takes_effect_with_the_next_command(log: Log) -> None:
    put = log.command(CommandKind.PUT, PutRequest(key=b"x", value=b"1"))
    off = log.command(CommandKind.AUTH_DISABLE, rpc_pb2.AuthDisableRequest(), "root")
    on = log.command(CommandKind.AUTH_ENABLE, rpc_pb2.AuthEnableRequest())
    assert log.entry(put, off, put, on, put) == [errors.USER_EMPTY, None, None, None, errors.USER_EMPTY]


def test_only_root_changes_users_and_compacts(log: Log) -> None:
    for kind, request in (
        (CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="more")),
        (CommandKind.AUTH_DISABLE, rpc_pb2.AuthDisableRequest()),
        (CommandKind.COMPACT, CompactionRequest(revision=1)),
    ):
        assert log.ask(kind, request, "ann") == errors.PERMISSION_DENIED
        assert log.ask(kind, request, "bob") == errors.USER_NOT_FOUND
    assert log.ask(CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="more")) == errors.USER_EMPTY
    assert log.ask(CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="more"), "root") is None


def test_using_a_lease_requires_write_permission_on_all_its_keys(log: Log) -> None:
    assert log.ask(CommandKind.LEASE_GRANT, LeaseGrantRequest(ID=7, TTL=60)) is None
    assert log.ask(CommandKind.PUT, PutRequest(key=b"a1", lease=7), "ann") is None
    assert log.ask(CommandKind.PUT, PutRequest(key=b"x", lease=7), "root") is None
    assert log.ask(CommandKind.PUT, PutRequest(key=b"a2", lease=7), "ann") == errors.PERMISSION_DENIED
    attach = in_txn(PutRequest(key=b"a2", lease=7))
    assert log.ask(CommandKind.TXN, attach, "ann") == errors.PERMISSION_DENIED
    assert log.ask(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7), "ann") == errors.PERMISSION_DENIED
    assert log.ask(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7)) == errors.USER_EMPTY
    assert log.ask(CommandKind.LEASE_REVOKE, LeaseRevokeRequest(ID=7), "root") is None


def test_a_login_is_refused_if_the_password_changed_after_it_was_verified(log: Log) -> None:
    import msgspec

    def log_in(name: str, revision: int) -> RefusalKind | None:
        return log.entry((CommandKind.AUTHENTICATE, msgspec.msgpack.encode(LogIn(name, revision, "abc"))))[0]

    since = log.machine.users.user("ann").password_revision
    assert log_in("ann", since) is None
    change = rpc_pb2.AuthUserChangePasswordRequest(name="ann", hashedPassword=b64encode(b"new").decode())
    assert log.ask(CommandKind.USER_CHANGE_PASSWORD, change, "root") is None
    assert log_in("ann", since) == PASSWORD_CHANGED
    assert log_in("bob", since) == errors.WRONG_PASSWORD


def test_a_malformed_as_user_command_is_refused(log: Log) -> None:
    who = encode_user(Identity("root", 99))
    for body in (
        b"",
        b"x" * 9,
        who,
        who[:-1],
        who + bytes([CommandKind.AS_USER]) + who,
        who + bytes([5]),
        who + b"\xff",
    ):
        (refused,) = log.entry((CommandKind.AS_USER, body))
        assert refused is not None
        assert "unmarshalling" in refused.message


def test_users_and_permissions_are_restored_from_a_checkpoint(log: Log) -> None:
    store = DictStore()
    store.commit(log.machine.take_checkpoint())
    log.machine.checkpoint_done()
    again = Log(new_machine(store))
    assert again.machine.state_hash() == log.machine.state_hash()
    assert again.ask(CommandKind.PUT, PutRequest(key=b"a"), "ann") is None
    assert again.ask(CommandKind.PUT, PutRequest(key=b"x"), "ann") == errors.PERMISSION_DENIED


def test_cluster_version_1_refuses_auth_commands() -> None:
    log = Log(new_machine(version=1))
    assert log.ask(CommandKind.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name="clerk")) == NO_USERS_YET
