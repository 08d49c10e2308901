"""May the client of a stream have a watch, and may it still? Asked when it is made, and whenever the users change."""

from collections.abc import Callable

from plasmacloud.chainfire.auth.errors import PERMISSION_DENIED
from plasmacloud.chainfire.auth.user_store import Identity, UserStore
from plasmacloud.chainfire.mvcc.errors import RpcRefusal
from plasmacloud.chainfire.mvcc.events import Selection


class WatchRights:
    """Of one stream."""

    def __init__(self, users: UserStore, identify: Callable[[], Identity], outlasts_token: Callable[[], bool]) -> None:
        """``identify``: who has opened the stream. Raises `RpcRefusal` for a token that is none, or none any more.

        ``outlasts_token``: he is the same one afterwards.
        """
        self._users = users
        self._identify = identify
        self._outlasts_token = outlasts_token
        self._name = ""

    def refusal(self, selection: Selection) -> str:
        """Why a new watch is refused; empty: it is not."""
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
        """Why a watch has to end; empty: it may go on. The token that it began with may be over by now."""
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
    """In the words of Go's gRPC, as etcd has it in a watch's ``cancel_reason``."""
    code = refused.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {refused.message}"
