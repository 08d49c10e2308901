"""Differential test of auth: ChainFire and etcd must answer the same random requests in the same way.

The reference is etcd 3.5.1. The generator omits requests that only ChainFire and later 3.5 releases refuse: nested
transactions, ``prev_kv`` and leases in transactions, compactions by users other than root, and permissions on inverted
ranges.

It also omits cases that 3.5.1 gets wrong: two permissions of a role with the same start key, tokens while auth is
disabled, and requests for inverted ranges, whose answer depends on the shape of etcd's tree.
"""

import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pytest
from etcd_server import running_etcd
from google.protobuf.message import Message

from plasmacloud.rpc.proto import auth_pb2, rpc_pb2
from plasmacloud.rpc.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from support.store import ChainFire
from support.wait import DEADLINE_S

USERS = ["root", "ann", "bob"]
ROLES = ["root", "clerk", "boss"]
PASSWORDS = ["one", "two"]
ENDS = {b"a": b"", b"b": b"d", b"d": b"e", b"e": b"", b"f": b"\0", b"\0": b"\0"}
"""The keys and ranges that permissions cover. Some of them are adjacent."""
KEYS = [b"a", b"b", b"c", b"d", b"e", b"f", b"g"]
REFUSALS = [
    "user name is empty",
    "user name already exists",
    "user name not found",
    "role name already exists",
    "role name not found",
    "role is not granted",
    "permission is not granted",
    "permission denied",
    "invalid user ID or password",
    "password was given for no password user",
    "authentication is not enabled",
    "root user does not",
    "invalid auth management",
    "invalid auth token",
]

Answer = tuple[int, str, str]


class Server:
    """A connection to etcd or ChainFire, with the token that the server issued to each user."""

    def __init__(self, address: str) -> None:
        self._channel = grpc.insecure_channel(address)
        self._tokens: dict[str, str] = {}

    def ask(self, path: str, request: Message, name: str) -> Answer:
        """Send a request as the user ``name``, or anonymously if ``name`` is empty."""
        method: Callable[..., bytes] = self._channel.unary_unary(f"/etcdserverpb.{path}")
        metadata = [("token", self._tokens[name])] if name in self._tokens else []
        try:
            body = method(request.SerializeToString(), timeout=DEADLINE_S, metadata=metadata, wait_for_ready=True)
        except grpc.RpcError as error:
            if "invalid auth token" in error.details():
                del self._tokens[name]
            return error.code().value[0], error.details(), ""
        reply = reply_type(path).FromString(body)
        if path == "Auth/AuthDisable":
            self._tokens.clear()
        if isinstance(reply, rpc_pb2.AuthenticateResponse):
            assert isinstance(request, rpc_pb2.AuthenticateRequest)
            self._tokens[request.name] = reply.token
            reply.token = "one"
        header: Any = reply.header  # type: ignore[attr-defined]
        header.cluster_id = header.member_id = header.raft_term = 1
        return 0, "", str(reply)


def reply_type(path: str) -> type[Message]:
    service, _, method = path.partition("/")
    described = rpc_pb2.DESCRIPTOR.services_by_name[service].methods_by_name[method].output_type
    return getattr(rpc_pb2, described.name)  # type: ignore[no-any-return]


class Requests:
    """Generates random requests, most of which are valid."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)

    def draw(self) -> tuple[str, Message, str]:
        """Return the path, the request and the user who sends it."""
        pick = self._random.choice
        if self._random.random() < 0.5:
            path, request = self._about_keys()
            return path, request, pick([*USERS, ""])
        path, request = self._about_users()
        return path, request, pick(["root", "root", "root", *USERS, ""])

    def _range(self) -> dict[str, bytes]:
        key = self._random.choice(KEYS)
        ends = [end for end in KEYS if end > key]
        return {"key": key, "range_end": self._random.choice([b"", b"", b"", b"\0", *ends])}

    def _about_keys(self) -> tuple[str, Message]:
        pick = self._random.choice
        prev_kv = pick([False, True])
        put = PutRequest(key=pick(KEYS), value=b"v", prev_kv=prev_kv)
        delete = DeleteRangeRequest(**self._range(), prev_kv=prev_kv)  # type: ignore[arg-type]
        read = RangeRequest(**self._range(), serializable=pick([False, True]))  # type: ignore[arg-type]
        txn = TxnRequest(
            compare=[Compare(key=pick(KEYS), range_end=pick([b"", b"\0"]))] * pick([0, 1]),
            success=pick([[], [RequestOp(request_range=read)], [RequestOp(request_put=PutRequest(key=pick(KEYS)))]]),
            failure=pick([[], [RequestOp(request_range=read)], [RequestOp(request_delete_range=delete)]]),
        )
        return pick([("KV/Put", put), ("KV/DeleteRange", delete), ("KV/Range", read), ("KV/Txn", txn)])

    def _about_users(self) -> tuple[str, Message]:
        pick = self._random.choice
        name, role, password = pick([*USERS, "nobody"]), pick([*ROLES, "none"]), pick(PASSWORDS)
        start = pick(list(ENDS))
        options = auth_pb2.UserAddOptions(no_password=name == "nobody")
        permission = auth_pb2.Permission(permType=pick([0, 1, 2]), key=start, range_end=ENDS[start])
        method, request = pick(
            [
                ("AuthEnable", rpc_pb2.AuthEnableRequest()),
                ("AuthEnable", rpc_pb2.AuthEnableRequest()),
                ("AuthStatus", rpc_pb2.AuthStatusRequest()),
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name=name, password=password, options=options)),
                ("UserGet", rpc_pb2.AuthUserGetRequest(name=name)),
                ("UserList", rpc_pb2.AuthUserListRequest()),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=role)),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=role)),
                ("UserRevokeRole", rpc_pb2.AuthUserRevokeRoleRequest(name=name, role=role)),
                ("UserChangePassword", rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)),
                ("RoleAdd", rpc_pb2.AuthRoleAddRequest(name=pick([*ROLES, ""]))),
                ("RoleGet", rpc_pb2.AuthRoleGetRequest(role=role)),
                ("RoleList", rpc_pb2.AuthRoleListRequest()),
                ("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
                ("RoleGrantPermission", rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)),
                (
                    "RoleRevokePermission",
                    rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=ENDS[start]),
                ),
                self._rarely("AuthDisable", rpc_pb2.AuthDisableRequest()),
                self._rarely("UserDelete", rpc_pb2.AuthUserDeleteRequest(name=name)),
                self._rarely("RoleDelete", rpc_pb2.AuthRoleDeleteRequest(role=role)),
                *[("Authenticate", rpc_pb2.AuthenticateRequest(name=name, password=password))] * 6,
            ]
        )
        return f"Auth/{method}", request

    def _rarely(self, method: str, request: Message) -> tuple[str, Message]:
        if self._random.random() < 0.3:
            return method, request
        return "AuthEnable", rpc_pb2.AuthEnableRequest()


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("count", [1500, pytest.param(4000, marks=pytest.mark.release("third-party"))])
def test_random_auth_requests_are_answered_as_by_etcd(tmp_path: Path, count: int) -> None:
    seen: Counter[str] = Counter()
    with (
        # A login at etcd 3.5.16 still sees a deleted user until the next batch is committed.
        running_etcd(tmp_path, "--bcrypt-cost=4", "--backend-batch-limit=1") as etcd,
        ChainFire(tmp_path, flags=["--bcrypt-cost", "4"]) as cluster,
    ):
        servers = Server(cluster.endpoints[0]), Server(etcd.address)
        requests = Requests(1)
        for number in range(count):
            path, request, name = requests.draw()
            ours, theirs = (server.ask(path, request, name) for server in servers)
            assert ours == theirs, f"request {number}, {path} {request} of {name or 'nobody'}"
            seen[f"{path} {ours[1] or 'ok'}"] += 1
    for refusal in REFUSALS:
        assert any(refusal in outcome for outcome in seen), f"no request was refused with {refusal!r}: {seen}"
    methods = [f"Auth/{method.name}" for method in rpc_pb2.DESCRIPTOR.services_by_name["Auth"].methods]
    for path in (*methods, "KV/Put", "KV/Range", "KV/DeleteRange", "KV/Txn"):
        assert seen[f"{path} ok"], f"{path} never went well: {seen}"
