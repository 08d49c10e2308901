"""Lets a long request behave as it does in a command's own process: it reports progress, and Ctrl-C cancels it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec
from litestar import Request
from litestar.types import ASGIApp, Message, Receive, Scope, Send

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.problems import OUTCOME_UNKNOWN, Problem, ProblemOutcome
from plasmacloud.operations.api.follower import PROGRESS_LINES, SCOPE_KEY, Follower, ProgressLine

LongRequest = Request[Any, Any, Any]
IN_COMMAND: Final = "plasma.in-command"
"""The key of a scope that has no connection, because a command serves its own request."""


@contextlib.asynccontextmanager
async def following(request: LongRequest) -> AsyncIterator[Follower]:
    """Yield the caller, and cancel the block if they disconnect.

    Part of the work may be done when it fails, so only a `ConfigError` is answered as a refusal. Any other error has an
    unknown outcome, and carries the command's exit code.
    """
    follower = request.scope["state"].get(SCOPE_KEY) or Follower()
    if IN_COMMAND in request.scope["state"]:
        yield follower
        return
    try:
        async with _while_connected(request.receive):
            yield follower
    except (ConfigError, Problem):
        raise
    except PlasmaError as error:
        raise Problem(
            OUTCOME_UNKNOWN, str(error), hint=error.hint, outcome=ProblemOutcome.UNKNOWN, exit_code=int(error.exit_code)
        ) from error


@contextlib.asynccontextmanager
async def _while_connected(receive: Receive) -> AsyncIterator[None]:
    async def watch() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        deadline.reschedule(0)

    try:
        async with asyncio.timeout(None) as deadline:
            watching = asyncio.create_task(watch())
            try:
                yield
            finally:
                watching.cancel()
    except TimeoutError:
        if not deadline.expired():
            raise
        raise PlasmaError("the request was cancelled, because its caller disconnected") from None


class FollowedRequests:
    """Middleware that streams a handler's reports and then its response, if the caller accepts `PROGRESS_LINES`.

    It must enclose the middleware that logs and audits requests, which then sees the real status.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (b"accept", PROGRESS_LINES.encode()) not in scope.get("headers", ()):
            await self._app(scope, receive, send)
            return
        with contextlib.closing(_ProgressStream(send)) as stream:
            scope.setdefault("state", {})[SCOPE_KEY] = Follower(
                lambda text: stream.add(ProgressLine(say=text)), lambda text: stream.add(ProgressLine(show=text))
            )
            await self._app(scope, receive, stream.send_response)


class _ProgressStream:
    """A response that becomes a stream with its first line of progress."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._lines = asyncio.Queue[ProgressLine]()
        self._writer: asyncio.Task[None] | None = None
        self._status = 0

    def add(self, line: ProgressLine) -> None:
        self._lines.put_nowait(line)
        self._writer = self._writer or asyncio.create_task(self._write())

    async def send_response(self, message: Message) -> None:
        if self._writer is None:
            await self._send(message)
        elif message["type"] == "http.response.start":
            self._status = message["status"]
        elif message["type"] == "http.response.body":
            self.add(ProgressLine(status=self._status, body=msgspec.Raw(message["body"] or b"null")))
            await self._writer

    def close(self) -> None:
        if self._writer is not None:
            self._writer.cancel()

    async def _write(self) -> None:
        headers, more = [(b"content-type", PROGRESS_LINES.encode())], True
        await self._send({"type": "http.response.start", "status": 200, "headers": headers})
        while more:
            line = await self._lines.get()
            body, more = msgspec.json.encode(line) + b"\n", not line.status
            await self._send({"type": "http.response.body", "body": body, "more_body": more})
