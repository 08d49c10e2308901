"""A persistent HTTP connection to one node, whose failures say whether the request may have been executed.

A request that never had a connection was certainly not executed. Any other failed request has an unknown outcome, and
is never repeated.
"""

import asyncio
from collections.abc import Mapping
from typing import Any

import aiohttp
import msgspec

from plasmacloud.common.http_api.http_session import Attempt, HttpFailed, open_session
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome

_BODY_MAX_BYTES = 16 << 20


class Answer(msgspec.Struct, frozen=True):
    """A status code and a body."""

    status: int
    body: bytes

    def json(self) -> Any:
        """Return the decoded body, or raise `AttemptFailed` with an unknown outcome if it is not JSON."""
        try:
            return msgspec.json.decode(self.body)
        except msgspec.DecodeError as error:
            raise AttemptFailed(
                f"status {self.status} with a body that is not JSON", AttemptOutcome.UNKNOWN, answered=True
            ) from error


class HttpLink:
    """Sends requests to one server, one after the other. Every failure is raised as `AttemptFailed`."""

    def __init__(self, host: str, port: int) -> None:
        self.host = host
        self.port = port
        self._open: tuple[aiohttp.ClientSession, asyncio.Task[None]] | None = None

    async def request(self, method: str, path: str, body: object = None, *, timeout: float) -> Answer:
        headers = {"accept": "application/json"}
        if body is None:
            return await self.send(method, path, headers, b"", timeout=timeout)
        headers["content-type"] = "application/json"
        return await self.send(method, path, headers, msgspec.json.encode(body), timeout=timeout)

    async def send(
        self, method: str, path: str, headers: Mapping[str, str], payload: bytes, *, timeout: float
    ) -> Answer:
        """Send one request. ``timeout`` is in seconds, and covers connecting, sending and reading the response."""
        attempt = Attempt(f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}")
        try:
            async with asyncio.timeout(timeout), attempt.send(self._session(), method, path, headers, payload) as reply:
                return Answer(reply.status, await attempt.read(reply, _BODY_MAX_BYTES))
        except TimeoutError:
            reason = f"no answer within {timeout:g} s"
        except HttpFailed as error:
            reason = str(error).removeprefix(f"{attempt.server}: ")
        except ValueError as error:
            reason = f"the request is not valid HTTP: {error}"
        raise AttemptFailed(
            reason, AttemptOutcome.UNKNOWN if attempt.sent else AttemptOutcome.NOT_EXECUTED, answered=False
        )

    def drop(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._open is not None:
            # Queued behind the task's first step, because a task that is cancelled before it starts closes nothing.
            task = self._open[1]
            task.get_loop().call_soon(task.cancel)
            self._open = None

    def _session(self) -> aiohttp.ClientSession:
        if self._open is None:
            session = open_session()
            self._open = session, asyncio.create_task(_close_when_cancelled(session))
        return self._open[0]


async def _close_when_cancelled(session: aiohttp.ClientSession) -> None:
    """Own the session, so that `HttpLink.drop` need not be a coroutine and the end of the event loop closes it too."""
    async with session:
        await asyncio.Event().wait()
