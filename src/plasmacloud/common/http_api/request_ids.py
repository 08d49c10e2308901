"""ASGI middleware that gives every request an ID and reports its completion."""

import re
import secrets
import time
from collections.abc import Callable
from typing import Any

from litestar.enums import ScopeType
from litestar.types import ASGIApp, Message, Receive, Scope, Send

_REQUEST_ID = re.compile(r"[A-Za-z0-9._:-]{1,64}")

Answered = Callable[[str, Scope, int, float], None]
"""A callback that receives the method, the scope, the status code and the duration in seconds."""


class IdentifiedRequests:
    """Assigns the caller's ``x-request-id`` or a new ID, which the response and any problem document carry."""

    def __init__(self, app: ASGIApp, answered: Answered) -> None:
        self._app = app
        self._answered = answered

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != ScopeType.HTTP:
            if scope["type"] == ScopeType.WEBSOCKET:
                scope.setdefault("state", {})["request_id"] = _request_id(scope)
            await self._app(scope, receive, send)
            return
        asked = scope["method"]
        if asked == "HEAD":  # HEAD works wherever GET does; the server omits the body.
            scope = {**scope, "method": "GET"}
        request_id = _request_id(scope)
        scope.setdefault("state", {})["request_id"] = request_id
        began_s = time.perf_counter()
        status = 0

        async def observed_send(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [*message.get("headers", ()), (b"x-request-id", request_id.encode())]
            await send(message)

        try:
            await self._app(scope, receive, observed_send)
        finally:
            self._answered(asked, scope, status, time.perf_counter() - began_s)


def _request_id(scope: Any) -> str:
    """Return the caller's request ID if it is valid, or else a new one."""
    for name, value in scope["headers"]:
        if name == b"x-request-id":
            text = value.decode("latin-1")
            if _REQUEST_ID.fullmatch(text):
                return str(text)
    return secrets.token_hex(8)
