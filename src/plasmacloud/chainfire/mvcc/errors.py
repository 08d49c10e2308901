"""Key-value errors, with exactly the gRPC status codes and messages of etcd 3.5.

Clients compare the text, so these strings are part of the protocol.
Source: the published error table of etcd's client API (api/v3rpc/rpctypes) and a running etcd.
"""

from typing import NamedTuple

from plasmacloud.base.errors import PlasmaError
from plasmacloud.rpc.status import StatusCode


class RpcRefusal(PlasmaError):
    """A request was refused with an error status and changed nothing. Instances compare by code and message."""

    def __init__(self, code: StatusCode, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message

    @property
    def refusal(self) -> "RefusalKind":
        """The code and message in a form that is safe to store; an exception keeps its stack frames alive."""
        return RefusalKind(self.code, self.message)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RpcRefusal) and (self.code, self.message) == (other.code, other.message)

    def __hash__(self) -> int:
        return hash((self.code, self.message))

    def __repr__(self) -> str:
        return f"RpcRefusal({self.code.name}, {self.message!r})"


class RefusalKind(NamedTuple):
    """The code and message of a refusal. Calling it creates the exception.

    Constants must not be exception instances: every ``raise`` of the same instance extends its traceback, which would
    keep the frames of every refused request alive.
    """

    code: StatusCode
    message: str

    def __call__(self) -> RpcRefusal:
        return RpcRefusal(self.code, self.message)


_INVALID = StatusCode.INVALID_ARGUMENT

EMPTY_KEY = RefusalKind(_INVALID, "etcdserver: key is not provided")
KEY_NOT_FOUND = RefusalKind(_INVALID, "etcdserver: key not found")
VALUE_PROVIDED = RefusalKind(_INVALID, "etcdserver: value is provided")
LEASE_PROVIDED = RefusalKind(_INVALID, "etcdserver: lease is provided")
TOO_MANY_OPS = RefusalKind(_INVALID, "etcdserver: too many operations in txn request")
DUPLICATE_KEY = RefusalKind(_INVALID, "etcdserver: duplicate key given in txn request")
INVALID_SORT_OPTION = RefusalKind(_INVALID, "etcdserver: invalid sort option")
REQUEST_TOO_LARGE = RefusalKind(_INVALID, "etcdserver: request is too large")
COMPACTED = RefusalKind(StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION = RefusalKind(StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
LEASE_NOT_FOUND = RefusalKind(StatusCode.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS = RefusalKind(StatusCode.FAILED_PRECONDITION, "etcdserver: lease already exists")
LEASE_TTL_TOO_LARGE = RefusalKind(StatusCode.OUT_OF_RANGE, "etcdserver: too large lease TTL")


def not_a_message(name: str) -> RpcRefusal:
    """Return the error for a request body that is not a valid protobuf message of the named type."""
    return RpcRefusal(StatusCode.INTERNAL, f"grpc: error unmarshalling request: not a valid {name}")
