"""Delays the response to a change until this server's own access checks reflect it.

The server authorises requests from a mirror of the store, which lags by a moment. Without this wait, a script that
grants a role and uses it in its next request could be refused.
"""

import asyncio
import contextlib
from typing import Final

from litestar.enums import ScopeType
from litestar.types import ASGIApp, Message, Receive, Scope, Send

from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.guard import caller_of
from plasmacloud.identity.records import CHANGES
from plasmacloud.identity.verifier import Verifier

_WAIT_S: Final = 1.0
_POLL_S: Final = 0.002


class ReadYourWrites:
    """ASGI middleware for the changes of authenticated callers. The change has succeeded even if the wait times out."""

    def __init__(self, app: ASGIApp, client: Client, verifier: Verifier) -> None:
        self._app = app
        self._client = client
        self._verifier = verifier

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_when_visible(message: Message) -> None:
            if message["type"] == "http.response.start" and message["status"] < 300 and caller_of(scope):
                await self._catch_up()
            await send(message)

        changes = scope["type"] == ScopeType.HTTP and scope["method"] != "GET"
        await self._app(scope, receive, send_when_visible if changes else send)

    async def _catch_up(self) -> None:
        with contextlib.suppress(TimeoutError, ClientError):
            async with asyncio.timeout(_WAIT_S):
                latest = (await self._client.get(CHANGES)).first
                while latest is not None and self._verifier.revision < latest.mod_revision:  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
