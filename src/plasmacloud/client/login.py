"""Caching and renewal of a client's authentication token.

Servers drop a token when it has been idle for a while, when they restart, and when the password changes. A signed token
becomes invalid on any change to the users. A server rejects such a token without executing the request, so any request
can safely be retried with a new token.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from plasmacloud.client.errors import RequestRefused
from plasmacloud.rpc.status import Metadata

NOT_ENABLED: Final = "etcdserver: authentication is not enabled"
_OLD_REVISION: Final = ("etcdserver: revision of auth store is old", "auth: revision in header is old")
NO_USER: Final = ("etcdserver: user name is empty", "auth: user name is empty")
NOT_KNOWN: Final = ("etcdserver: invalid auth token", "auth: invalid auth token")
OUTDATED: Final = (
    *_OLD_REVISION,
    *NOT_KNOWN,
    *NO_USER,  # no token was sent: authentication was disabled when this client logged in
)
"""Server errors that mean that the request's token is missing or no longer valid."""
_MAX_TRIES: Final = 5


class Login:
    """The token of one client. ``authenticate(timeout_s)`` returns a new token, or an empty string if there is none.

    If ``at_once`` is False, no token is fetched until a server requires one.
    """

    def __init__(self, authenticate: Callable[[float], Awaitable[str]], *, at_once: bool = True) -> None:
        self._authenticate = authenticate
        self._lock = asyncio.Lock()
        self._credentials: Metadata | None = None if at_once else ()

    async def credentials(self, timeout_s: float, *, must: bool = False) -> Metadata:
        """Return the authentication metadata for a request, logging in if necessary. Raises `ClientError`.

        If authentication is disabled, return empty metadata or, with ``must``, raise.
        """
        if self._credentials is None:
            async with self._lock:  # all requests wait for the same token
                if self._credentials is None:
                    self._credentials = await self._log_in(timeout_s, must)
        return self._credentials

    async def _log_in(self, timeout_s: float, must: bool) -> Metadata:
        try:
            token = await self._authenticate(timeout_s)
            return (("token", token),) if token else ()
        except RequestRefused as refused:
            if must or refused.reason != NOT_ENABLED:
                raise
            return ()

    def may_open_again(self, reason: str, tries: int) -> bool:
        """Return whether a watch that failed with ``reason`` should be retried, and if so discard the token.

        etcd before 3.5.6 also reports an outdated token as "permission denied".
        """
        again = tries < (_MAX_TRIES if reason.endswith(OUTDATED) else reason.endswith("permission denied"))
        if again:
            self._credentials = None
        return again

    def renew(self, used: Metadata) -> None:
        """Discard the credentials ``used``, unless they have already been replaced."""
        if self._credentials is used:
            self._credentials = None

    def may_repeat(self, reason: str, used: Metadata, tries: int) -> bool:
        """Return whether a request that was refused with ``reason`` should be retried."""
        if not reason.endswith(OUTDATED) or tries >= _MAX_TRIES:
            return False
        # If the users changed while the request was in flight, only a signed token has to be renewed.
        if not (reason.endswith(_OLD_REVISION) and used and str(used[0][1]).count(".") == 1):
            self.renew(used)
        return True
