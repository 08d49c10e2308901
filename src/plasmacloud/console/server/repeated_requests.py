"""Carries out a form's request once, however often the browser sends it, for example after a lost response."""

import asyncio
import hashlib
from collections import OrderedDict
from typing import Final, cast

from litestar.enums import ScopeType
from litestar.types import ASGIApp, Message, Receive, ReceiveMessage, Scope, Send

from plasmacloud.common.http_api.authentication import client_certificate
from plasmacloud.console.server.browser_sessions import is_our_page

_KEPT: Final = 256
_MAX_REQUEST_BYTES: Final = 256 << 10
_MAX_RESPONSE_BYTES: Final = 64 << 10


def _is_repeatable(headers: dict[bytes, bytes]) -> bool:
    """Return whether a page has sent a request with a key, and with a body that can be compared. An upload cannot.

    A replay precedes authentication, and programs choose predictable keys. So their requests always reach the API.
    """
    length = headers.get(b"content-length", b"0")
    is_small = length.isdigit() and int(length[:20]) <= _MAX_REQUEST_BYTES and b"transfer-encoding" not in headers
    return is_small and bool(headers.get(b"idempotency-key")) and is_our_page(headers)


class RepeatedRequests:
    """Middleware that replays the successful response to a change with the same ``Idempotency-Key``.

    Only the same credential, URL and body get it. The browser chooses a new key whenever the values of its form change.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._responses: OrderedDict[bytes, asyncio.Future[list[Message]]] = OrderedDict()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = dict(scope["headers"])
        if scope["type"] != ScopeType.HTTP or scope["method"] == "GET" or not _is_repeatable(headers):
            await self._app(scope, receive, send)
            return
        parts = [await receive()]
        while parts[-1].get("more_body"):
            parts.append(await receive())
        request = scope["method"], scope["path"], scope["query_string"], headers.get(b"authorization")
        digest = hashlib.sha256(repr((*request, client_certificate(scope), headers[b"idempotency-key"])).encode())
        for part in parts:
            digest.update(part["body"] if part["type"] == "http.request" else b"")
        while (earlier := self._responses.get(digest.digest())) is not None:
            if messages := await asyncio.shield(earlier):
                for message in messages:
                    await send(message)
                return

        async def receive_again() -> ReceiveMessage:
            return parts.pop(0) if parts else await receive()

        await self._execute(digest.digest(), scope, cast(Receive, receive_again), send)

    async def _execute(self, key: bytes, scope: Scope, receive: Receive, send: Send) -> None:
        response = self._responses[key] = asyncio.get_running_loop().create_future()
        if len(self._responses) > _KEPT:
            self._responses.popitem(last=False)
        messages: list[Message] = []
        size_bytes, has_succeeded, is_complete = 0, False, False

        async def remember(message: Message) -> None:
            nonlocal size_bytes, has_succeeded, is_complete
            if message["type"] == "http.response.start":
                has_succeeded = message["status"] < 300
            elif message["type"] == "http.response.body":
                size_bytes, is_complete = size_bytes + len(message["body"]), not message.get("more_body")
            if size_bytes <= _MAX_RESPONSE_BYTES:
                messages.append(message)
            await send(message)

        try:
            await self._app(scope, receive, remember)
        finally:
            is_kept = has_succeeded and is_complete and size_bytes <= _MAX_RESPONSE_BYTES
            if not is_kept:
                self._responses.pop(key, None)
            response.set_result(messages if is_kept else [])
