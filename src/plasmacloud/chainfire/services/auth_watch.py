"""Permission checks for watches, made when a watch is created and whenever users or roles change."""

from collections.abc import Callable

from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED
from plasmacloud.chainfire.auth.user_store import Identity, UserStore
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.mvcc.events import Selection


class WatchRights:
    """The watch permissions of one stream."""

    def __init__(self, users: UserStore, identify: Callable[[], Identity], outlasts_token: Callable[[], bool]) -> None:
        """Create the checker for a stream.

        ``identify`` returns the user who opened it, or raises `RpcRefusal` for an invalid or expired token.
        ``outlasts_token`` returns whether the stream keeps that user after the token expires.
        """
        self._users = users
        self._identify = identify
        self._outlasts_token = outlasts_token
        self._name = ""

    def refusal(self, selection: Selection) -> str:
        """Return why a new watch is refused, or an empty string if it is allowed."""
        if not self._users.enabled:
            return ""
        try:
            who = self._identify()
            self._name = who.name if self._outlasts_token() else ""
            self._users.current_rights(who)
        except RpcRefusal as refused:
            return reason(refused)
        return self.loss(selection)

    def loss(self, selection: Selection) -> str:
        """Return why a running watch must end, or an empty string if it may continue. Its token may have expired."""
        users = self._users
        if not users.enabled:
            return ""
        try:
            rights = users.current_rights(users.identity(self._name) if self._name else self._identify())
            if not rights.is_root and not rights.read.covers(selection.key, selection.end):
                raise PERMISSION_DENIED()
        except RpcRefusal as refused:
            return reason(refused)
        return ""


def reason(refused: RpcRefusal) -> str:
    """Format an error like Go's gRPC, as etcd does in a watch's ``cancel_reason``."""
    code = refused.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {refused.message}"
