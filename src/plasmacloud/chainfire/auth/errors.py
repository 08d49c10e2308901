"""Authentication and authorization errors, with the codes and texts of etcd 3.5, which clients compare.

Errors with the code UNKNOWN have no entry in etcd's error table; etcd passes its internal error through.
"""

from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.rpc.status import StatusCode

_INVALID = StatusCode.INVALID_ARGUMENT
_STATE = StatusCode.FAILED_PRECONDITION

NOT_ENABLED = RefusalKind(_STATE, "etcdserver: authentication is not enabled")
NO_ROOT_USER = RefusalKind(_STATE, "etcdserver: root user does not exist")
NO_ROOT_ROLE = RefusalKind(_STATE, "etcdserver: root user does not have root role")
USER_EXISTS = RefusalKind(_STATE, "etcdserver: user name already exists")
USER_EMPTY = RefusalKind(_INVALID, "etcdserver: user name is empty")
"""Also returned for anonymous requests while authentication is enabled."""
USER_NOT_FOUND = RefusalKind(_STATE, "etcdserver: user name not found")
ROLE_EXISTS = RefusalKind(_STATE, "etcdserver: role name already exists")
ROLE_NOT_FOUND = RefusalKind(_STATE, "etcdserver: role name not found")
ROLE_EMPTY = RefusalKind(_INVALID, "etcdserver: role name is empty")
WRONG_PASSWORD = RefusalKind(_INVALID, "etcdserver: authentication failed, invalid user ID or password")
HAS_NO_PASSWORD = RefusalKind(
    StatusCode.UNKNOWN, "auth: authentication failed, password was given for no password user"
)
PASSWORD_TOO_LONG = RefusalKind(StatusCode.UNKNOWN, "bcrypt: password length exceeds 72 bytes")
PERMISSION_NOT_GIVEN = RefusalKind(_INVALID, "etcdserver: permission not given")
PERMISSION_DENIED = RefusalKind(StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
ROLE_NOT_GRANTED = RefusalKind(_STATE, "etcdserver: role is not granted to the user")
PERMISSION_NOT_GRANTED = RefusalKind(_STATE, "etcdserver: permission is not granted to the role")
INVALID_TOKEN = RefusalKind(StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
INVALID_MANAGEMENT = RefusalKind(_INVALID, "etcdserver: invalid auth management")
OLD_REVISION = RefusalKind(_INVALID, "etcdserver: revision of auth store is old")
CANNOT_SIGN = RefusalKind(StatusCode.UNKNOWN, "auth: token signing attempted with verify-only key")
