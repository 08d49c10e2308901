"""WebSockets for ordinary GET routes.

An application sees the opening handshake as what it is on the wire: a GET request (RFC 6455, 4.1). So guards, problem
documents, request IDs and the audit log apply to it unchanged. A route accepts by returning `Upgrade`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from litestar.types import ASGIApp

from plasmacloud.base.problems import Problem, ProblemKind

SWITCHING_PROTOCOLS: Final = 101
UPGRADE_REQUIRED: Final = ProblemKind("upgrade-required", 426, "This resource is a WebSocket")
_EXTENSION: Final = "plasma.websocket"
_REASON_BYTES: Final = 123  # RFC 6455, 5.5: a control frame has at most 125 bytes, two of which hold the code
_CLOSE_S: Final = 2.0


class WebSocket:
    """An accepted WebSocket."""

    def __init__(self, receive: Any, send: Any) -> None:
        self._receive = receive
        self._send = send

    async def receive(self) -> bytes | None:
        """Return the next message, or None once the connection is closed."""
        message = await self._receive()
        if message["type"] != "websocket.receive":
            return None
        return bytes(message.get("bytes") or (message.get("text") or "").encode())

    async def send(self, data: bytes | str) -> None:
        """Send a binary or a text message. Raises `OSError` if the connection is closed."""
        try:
            await self._send({"type": "websocket.send", "text" if isinstance(data, str) else "bytes": data})
        except RuntimeError as error:  # uvicorn's answer during the closing handshake
            raise ConnectionResetError(str(error)) from error

    async def close(self, code: int, reason: str = "") -> None:
        """Close the connection, unless it is closed already."""
        reason = reason.encode()[:_REASON_BYTES].decode(errors="ignore")
        with contextlib.suppress(OSError, RuntimeError):
            async with asyncio.timeout(_CLOSE_S):
                await self._send({"type": "websocket.close", "code": code, "reason": reason})


def is_handshake(scope: Mapping[str, Any]) -> bool:
    """Return whether a request opens a WebSocket."""
    return _EXTENSION in (scope.get("extensions") or {})


def require_handshake(scope: Mapping[str, Any]) -> None:
    """Raise `Problem` unless a request opens a WebSocket."""
    if not is_handshake(scope):
        hint = "a reverse proxy must forward the Upgrade and Connection headers"
        raise Problem(UPGRADE_REQUIRED, f"{scope['path']} is a WebSocket", hint=hint)


class Upgrade:
    """The response that accepts a handshake with ``headers`` and then runs ``session``.

    ``cleanup`` runs afterwards, also if the client has left before the session could begin.
    """

    def __init__(
        self,
        session: Callable[[WebSocket], Awaitable[None]],
        headers: Mapping[str, str],
        cleanup: Callable[[], Awaitable[None]],
    ) -> None:
        self._session = session
        self._headers = [(name.encode(), value.encode()) for name, value in headers.items()]
        self._cleanup = cleanup

    async def __call__(self, scope: Any, _receive: Any, send: Any) -> None:
        try:
            with contextlib.suppress(OSError):
                await send({"type": "http.response.start", "status": SWITCHING_PROTOCOLS, "headers": self._headers})
                await self._session(scope["extensions"][_EXTENSION])
        finally:
            await self._cleanup()


def with_handshakes_as_requests(app: ASGIApp) -> ASGIApp:
    """Wrap an application so that it receives WebSocket handshakes as GET requests."""

    async def adapted(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "websocket":
            await app(scope, receive, send)
            return
        await receive()  # websocket.connect
        request: Any = {
            **scope,
            "type": "http",
            "method": "GET",
            "scheme": "https" if scope["scheme"] == "wss" else "http",
            "extensions": {**scope.get("extensions", {}), _EXTENSION: WebSocket(receive, send)},
        }
        handshake = _Handshake(send)
        await app(request, handshake.receive, handshake.send)

    return adapted


class _Handshake:
    """Translates the application's HTTP response into the acceptance or refusal of a handshake."""

    def __init__(self, send: Any) -> None:
        self._send = send
        self._asked = False
        self._answered = asyncio.Event()

    async def receive(self) -> Any:
        if not self._asked:
            self._asked = True
            return {"type": "http.request", "body": b"", "more_body": False}
        await self._answered.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        if self._answered.is_set():
            return
        if message["type"] == "http.response.body":
            if not message.get("more_body"):
                self._answered.set()
            await self._send({**message, "type": "websocket.http.response.body"})
        elif message["status"] == SWITCHING_PROTOCOLS:
            self._answered.set()
            await self._send({"type": "websocket.accept", "headers": message["headers"]})
        elif message["status"] >= 400:
            await self._send({**message, "type": "websocket.http.response.start"})
        else:  # The route is no WebSocket. Its response may be an endless stream, which the server would buffer.
            self._answered.set()
            await self._send({"type": "websocket.close"})
