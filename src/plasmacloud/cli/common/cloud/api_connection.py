"""Requests to the API that fail over between its servers.

A request goes to a server that has just answered a health check, so a dead or frozen server gets none. It is sent to
another server only if it certainly changed nothing. Otherwise the error says that the outcome is unknown.
"""

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import aiohttp
import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidStatus, WebSocketException

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.loop_socket import new_loop_socket
from plasmacloud.base.printable import without_commands
from plasmacloud.base.staggered_race import AllFailed
from plasmacloud.cli.common.cloud.api_target import ApiTarget
from plasmacloud.cli.common.cloud.transport import ANSWER_S, COPY_S, ApiRefused, Query, Transport
from plasmacloud.client.errors import OutcomeUnknown, Unavailable
from plasmacloud.common.http_api.http_client import MAX_ANSWER_BYTES, Url
from plasmacloud.common.http_api.http_session import Attempt, HttpFailed, open_session
from plasmacloud.operations.api.follower import PROGRESS_LINES, Follower, ProgressLine
from plasmacloud.vmc.service.vms import VmError

T = TypeVar("T")

_CHECK_EVERY_S: Final = 2.0
_MAX_MESSAGE_BYTES: Final = 32 << 20
_TRY_ELSEWHERE: Final = ("store-unavailable", "identities-stale")


class _Problem(msgspec.Struct):
    """The members of a problem document that a client needs."""

    type: str
    detail: str
    outcome: str = ""
    hint: str | None = None
    exit_code: ExitCode | None = None
    field: str = ""
    rule: str = ""


def _refusal(server: Url, status: int, body: bytes) -> Exception:
    """Return the error for a response with an error status."""
    try:
        problem = msgspec.json.decode(body, type=_Problem)
    except msgspec.MsgspecError:  # from a proxy, or from a server that has too many connections
        return HttpFailed(f"{server.netloc} answers with status {status}", sent=True)
    if problem.exit_code:
        failure = PlasmaError(problem.detail, hint=problem.hint)
        failure.exit_code = problem.exit_code
        return failure
    if problem.outcome == "unknown":
        return OutcomeUnknown(f"{server.netloc}: {problem.detail}", hint=problem.hint)
    kind, hint = problem.type.rpartition(":")[2], problem.hint
    if problem.detail.startswith("there is no resource at") or kind == "method-not-allowed":
        hint = f"{server.netloc} may run an older release than this command"
    return ApiRefused(problem.detail, kind, hint, problem.field, problem.rule)


async def _read_answer(
    attempt: Attempt, response: aiohttp.ClientResponse, follower: Follower | None
) -> tuple[int, bytes]:
    """Return the status and the body, and pass any progress before them to ``follower``."""
    if follower is None or response.content_type != PROGRESS_LINES:
        return response.status, await attempt.read(response, MAX_ANSWER_BYTES)
    rest = b""
    with contextlib.suppress(msgspec.MsgspecError):
        while len(rest) < MAX_ANSWER_BYTES and (part := await response.content.readany()):
            lines, _, rest = (rest + part).rpartition(b"\n")
            for line in msgspec.json.Decoder(ProgressLine).decode_lines(lines):
                if line.status:
                    return line.status, bytes(line.body)
                (follower.show if line.show else follower.say)(without_commands(line.show or line.say))
    raise attempt.failed("the response has no readable result")


def _target(path: str, query: Query | None) -> str:
    pairs = {name: str(it).lower() if isinstance(it, bool) else it for name, it in (query or {}).items() if it != ""}
    return f"{path}?{urlencode(pairs, doseq=True)}" if pairs else path


class _Connector(aiohttp.TCPConnector):
    """Remembers its connections, because aiohttp forgets one that it has begun to close."""

    def __init__(self) -> None:
        super().__init__(socket_factory=new_loop_socket)
        self.transports = weakref.WeakSet[asyncio.Transport]()

    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        if connection.transport is not None:
            self.transports.add(connection.transport)
        return connection


@contextlib.asynccontextmanager
async def open_api(target: ApiTarget) -> AsyncIterator["ApiConnection"]:
    """Yield the API, and afterwards drop all connections without waiting for the servers to end their TLS sessions."""
    connector = _Connector()
    try:
        async with open_session(connector) as session:
            yield ApiConnection(target, session)
    finally:
        for transport in list(connector.transports):
            with contextlib.suppress(
                AttributeError
            ):  # Python 3.11 raises it for a TLS transport that was closed twice.
                transport.abort()


class ApiConnection(Transport):
    """The API, for the life of one event loop. Methods raise `ApiRefused`, `Unavailable` and `OutcomeUnknown`."""

    def __init__(self, target: ApiTarget, session: aiohttp.ClientSession) -> None:
        self.timeout_s = target.timeout_s
        self._target = target
        self._session = session
        self._renewing = asyncio.Lock()

    def settings_body(self, settings: msgspec.Struct) -> object:
        """Leave out the settings that are not given, because a server of an earlier release refuses unknown fields."""
        return {name: value for name, value in msgspec.structs.asdict(settings).items() if value is not None}

    async def call(
        self,
        method: str,
        path: str,
        kind: type[T],
        body: object = None,
        *,
        query: Query | None = None,
        headers: Mapping[str, str] | None = None,
        repeatable: bool = False,
        within_s: float = ANSWER_S,
        follower: Follower | None = None,
        **_observers: Any,
    ) -> T:
        """Send a JSON request and decode the response. A ``repeatable`` request may safely be executed twice."""
        data = None if body is None else msgspec.json.encode(body)
        fields = {**(headers or {}), **({} if data is None else {"content-type": "application/json"})}
        fields |= {"accept": PROGRESS_LINES} if follower else {}

        async def send(server: Url, token: str) -> T:
            return await self._exchange(
                server, token, method, _target(path, query), fields, data, kind, within_s, follower
            )

        return await self._with_failover(send, lambda: repeatable or method == "GET")

    async def upload(self, path: str, kind: type[T], data: AsyncIterator[bytes], size_bytes: int, query: Query) -> T:
        """Send a stream with PUT. It can be read only once, so it is held back until the server asks for it."""
        begun = False
        broken: list[Exception] = []
        fields = {"content-type": "application/octet-stream", "expect": "100-continue"}
        fields |= {"content-length": str(size_bytes)} if size_bytes else {}

        async def parts() -> AsyncIterator[bytes]:
            nonlocal begun
            begun, sent_bytes = True, 0
            try:
                async for part in data:
                    if size_bytes and (sent_bytes := sent_bytes + len(part)) > size_bytes:
                        raise VmError("the file has grown during the upload")
                    yield part
                if sent_bytes < size_bytes:
                    raise VmError("the file has shrunk during the upload")
            except Exception as error:  # aiohttp would report it as a network error
                broken.append(error)
                raise

        async def send(server: Url, token: str) -> T:
            if begun:
                raise Unavailable("the upload was interrupted, and nothing was imported", hint="run the command again")
            try:
                return await self._exchange(server, token, "PUT", _target(path, query), fields, parts(), kind, COPY_S)
            except HttpFailed:
                if broken:
                    raise broken[0] from None
                raise

        return await self._with_failover(send, lambda: not begun)

    @contextlib.asynccontextmanager
    async def stream(self, path: str, query: Query) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a response whose body is read in parts. A broken connection in the block raises `HttpFailed`."""

        async def send(server: Url, token: str) -> tuple[contextlib.AsyncExitStack, aiohttp.ClientResponse]:
            attempt = Attempt(server.netloc)
            async with contextlib.AsyncExitStack() as stack:
                async with self._while_alive(server, attempt, ANSWER_S):
                    sending = self._send(attempt, server, token, "GET", _target(path, query), {}, None)
                    response = await stack.enter_async_context(sending)
                    if response.status >= 400:
                        raise _refusal(server, response.status, await attempt.read(response, MAX_ANSWER_BYTES))
                return stack.pop_all(), response

        stack, response = await self._with_failover(send, lambda: True)
        async with stack:
            yield response

    async def open_socket(self, path: str) -> ClientConnection:
        """Open a WebSocket. Pings detect a server that has died without closing it."""

        async def send(server: Url, token: str) -> ClientConnection:
            try:
                return await connect(
                    "ws" + server.below(path).text.removeprefix("http"),
                    ssl=self._target.tls if server.secure else None,
                    additional_headers={"authorization": f"Bearer {token}"} if token else None,
                    compression=None,
                    proxy=None,
                    open_timeout=2 * self.timeout_s,
                    close_timeout=0.5,
                    max_size=_MAX_MESSAGE_BYTES,
                )
            except InvalidStatus as error:
                raise _refusal(server, error.response.status_code, bytes(error.response.body or b"")) from None
            except (OSError, WebSocketException) as error:
                raise HttpFailed(f"{server.netloc}: {str(error) or 'no answer'}", sent=False) from None

        return await self._with_failover(send, lambda: True)

    async def _with_failover(self, send: Callable[[Url, str], Awaitable[T]], repeatable: Callable[[], bool]) -> T:
        """Call ``send`` with one server after another until one succeeds or refuses."""
        token, renewed, asked = await self._target.token(self._renewing), False, False
        left, problems = list(self._target.servers), list[str]()
        hint: str | None = None
        while True:
            if not left and not asked:
                left, asked = await self._target.rediscover(self._renewing), True
            if not left:
                hint = hint or "check the network, and that the api role or `plasma vm serve` is running"
                raise Unavailable(f"no API server answers: {'; '.join(problems)}", hint=hint)
            try:
                server = await self._target.breaker.first_alive(left, self._check)
            except AllFailed as failed:
                problems += map(str, failed.errors)
                if any(isinstance(error, HttpFailed) and error.hint for error in failed.errors):
                    hint = "pass the cluster's CA certificate with `plasma login --ca FILE`, or with --cacert"
                left = []
                continue
            try:
                return await send(server, token)
            except HttpFailed as failed:
                if failed.sent and not repeatable():
                    raise OutcomeUnknown(str(failed), hint="check whether the request took effect") from None
                problems.append(str(failed))
            except ApiRefused as refused:
                if refused.kind == "unauthenticated" and not renewed:
                    before, token, renewed = token, await self._target.token(self._renewing, refused=token), True
                    if token != before:
                        continue
                if refused.kind not in _TRY_ELSEWHERE:
                    raise
                problems.append(f"{server.netloc}: {refused}")
                hint = "the API is running, but cannot reach the store; see `plasma status`"
            self._target.breaker.skip(server)
            left.remove(server)

    async def _check(self, server: Url) -> None:
        """Raise `HttpFailed` unless the server answers a health check."""
        attempt = Attempt(server.netloc)
        try:
            async with (
                asyncio.timeout(self.timeout_s),
                self._send(attempt, server, "", "GET", "/livez", {}, None) as it,
            ):
                await attempt.read(it, MAX_ANSWER_BYTES)
        except TimeoutError:
            raise attempt.timed_out(self.timeout_s) from None
        if it.status != 200:
            raise attempt.failed(f"the health check has status {it.status}")

    @contextlib.asynccontextmanager
    async def _while_alive(self, server: Url, attempt: Attempt, within_s: float) -> AsyncIterator[None]:
        """Abort the block with `HttpFailed` when the server fails two health checks in a row, or after ``within_s``."""
        reason = f"no answer within {within_s:g} s"

        async def watch(deadline: asyncio.Timeout) -> None:
            nonlocal reason
            failures = 0
            while failures < 2:
                await asyncio.sleep(_CHECK_EVERY_S)
                try:
                    await self._check(server)
                    failures = 0
                except HttpFailed:
                    failures += 1
            reason = "the server has stopped answering"
            deadline.reschedule(0)

        try:
            async with asyncio.timeout(within_s) as deadline:
                watching = asyncio.create_task(watch(deadline))
                try:
                    yield
                finally:
                    watching.cancel()
        except TimeoutError:
            raise attempt.failed(reason) from None

    async def _exchange(
        self,
        server: Url,
        token: str,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes | AsyncIterator[bytes] | None,
        kind: type[T],
        within_s: float,
        follower: Follower | None = None,
    ) -> T:
        attempt = Attempt(server.netloc)
        async with (
            self._while_alive(server, attempt, within_s),
            self._send(attempt, server, token, method, target, headers, body) as response,
        ):
            status, content = await _read_answer(attempt, response, follower)
        if status >= 400:
            raise _refusal(server, status, content)
        try:
            return msgspec.json.decode(content or b"null", type=kind)
        except msgspec.MsgspecError as error:
            raise attempt.failed(f"the response cannot be read: {error}") from None

    def _send(
        self, attempt: Attempt, server: Url, token: str, method: str, target: str, headers: Mapping[str, str], body: Any
    ) -> contextlib.AbstractAsyncContextManager[aiohttp.ClientResponse]:
        fields = {**headers, "user-agent": "plasma"} | ({"authorization": f"Bearer {token}"} if token else {})
        tls = self._target.tls if server.secure else None
        return attempt.send(self._session, method, server.below(target).target, fields, body, tls)
