"""Request retries and endpoint failover under a single deadline.

A round tries the endpoints in order. If an attempt was certainly not executed, the next endpoint is tried; after the
last one, a short pause precedes the next round. The first verdict of *refused* or *outcome unknown* ends the request.
While other endpoints remain, an attempt may use only its share of the remaining time. A read then gives up on an
unresponsive endpoint. A write must not be repeated once sent, so its share limits only the time to connect.

Rounds continue until the deadline as long as some member responds (for example with "no leader"). If no endpoint is
reachable, the request fails after a few rounds. Waiting for a cluster that is down is left to the caller, who can retry
safely because the error says that nothing was executed.
"""

import asyncio
import os
import random
import re
from collections.abc import AsyncIterator, Sequence

import msgspec

from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.base.units import format_duration
from plasmacloud.client.endpoint_file import EndpointFile, FileEndpointPool
from plasmacloud.client.endpoints import Endpoint, EndpointPool
from plasmacloud.client.errors import (
    Attempt,
    ClientError,
    Compacted,
    DeadlineNotExecuted,
    DeadlineOutcomeUnknown,
    LeaseNotFound,
    NotExecuted,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
)
from plasmacloud.client.link import Link, LinkStream
from plasmacloud.client.login import NO_USER, NOT_KNOWN, Login
from plasmacloud.client.outcome import Effect, Verdict, judge
from plasmacloud.client.timeline import Timeline
from plasmacloud.rpc.status import Execution, Metadata, RpcError, StatusCode

REQUIRE_LEADER: Metadata = (("hasleader", "true"),)
"""Metadata that makes a member without a leader fail the request at once instead of holding it until a timeout."""


class RetryPolicy(msgspec.Struct, frozen=True):
    """Retry settings of a client. Times are in seconds.

    If ``enabled`` is False, each request makes one attempt at one endpoint. ``unreachable_rounds`` is the number of
    rounds without a reachable endpoint after which a request fails; 0 retries until the deadline. The pause between
    rounds grows slowly, so that a leader election of a few tens of milliseconds adds little extra delay. Once members
    have rejected a request, no round starts in the last 0.25 s (at most a quarter) of its timeout.
    """

    enabled: bool = True
    unreachable_rounds: int = 2
    pause_first: float = 0.005
    pause_factor: float = 1.5
    pause_max: float = 0.2
    connect_timeout: float = 2.0
    endpoint_backoff_first: float = 0.1
    endpoint_backoff_max: float = 5.0


_LAST_ROUND_S = 0.25  # a request that members have turned down is not retried this close to its deadline
NO_SPACE = "etcdserver: mvcc: database space exceeded"
_ERRNO = re.compile(r"\[Errno (\d+)\] Connect call failed")

NO_RETRY = RetryPolicy(enabled=False)


class _Request:
    """An in-flight request and its failed attempts."""

    def __init__(
        self,
        path: str,
        body: bytes,
        effect: Effect,
        metadata: Metadata,
        deadline: float,
        timeout: float,
        login: Login | None,
    ):
        self.path = path
        self.body = body
        self.effect = effect
        self.metadata = metadata
        self.deadline = deadline  # loop time
        self.timeout = timeout  # seconds, as requested
        self.login = login
        self.attempts: list[Attempt] = []

    @property
    def tried(self) -> tuple[Attempt, ...]:
        return tuple(self.attempts)


class Caller:
    """Sends requests to the endpoints of one cluster. Must be used on a single event loop."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        policy: RetryPolicy,
        rng: random.Random,
        tls: ClientTls | None = None,
        file: EndpointFile | None = None,
    ) -> None:
        """If ``endpoints`` were read from ``file``, that file is reloaded when it changes."""
        self.policy = policy
        self.timeline = Timeline()
        self._rng = rng
        self._tls = tls
        self._links: dict[Endpoint, Link] = {}
        self._closed = False
        self.login: Login | None = None
        """The credentials sent with each request."""
        first, longest = policy.endpoint_backoff_first, policy.endpoint_backoff_max
        self.pool = (
            EndpointPool(endpoints, rng, backoff_first=first, backoff_max=longest)
            if file is None
            else FileEndpointPool(endpoints, rng, backoff_first=first, backoff_max=longest, file=file)
        )

    def _link(self, endpoint: Endpoint) -> Link:
        """Return the link to ``endpoint``, creating it on first use."""
        if (link := self._links.get(endpoint)) is not None:
            return link
        tls = None
        if endpoint.secure:
            tls = self._tls = self._tls or ClientTls(TlsFiles())
        link = self._links[endpoint] = Link(endpoint, connect_timeout=self.policy.connect_timeout, tls=tls)
        return link

    def connected(self, endpoint: Endpoint) -> bool:
        """Return whether a connection to ``endpoint`` is open."""
        return endpoint in self._links and self._links[endpoint].connected

    async def close(self) -> None:
        """Close all connections. In-flight requests fail with an error that reflects their known outcome."""
        self._closed = True
        await asyncio.gather(*(link.close() for link in self._links.values()))

    async def call(
        self,
        path: str,
        body: bytes,
        *,
        effect: Effect,
        timeout: float,
        require_leader: bool = False,
        endpoint: Endpoint | None = None,
        anonymous: bool = False,
    ) -> bytes:
        """Send a unary request and return the serialized response. Raises `ClientError`.

        With ``endpoint``, make a single attempt at that endpoint. With ``anonymous``, send no credentials.
        """
        deadline = asyncio.get_running_loop().time() + timeout
        metadata = REQUIRE_LEADER if require_leader else ()
        login = None if anonymous else self.login
        request = _Request(path, body, effect, metadata, deadline, timeout, login)
        if endpoint is not None:
            return await self._call_once(request, endpoint)
        if not self.policy.enabled:
            return await self._call_once(request, self.pool.order(self._now())[0])
        return await self._call_with_retries(request)

    async def stream(self, path: str, body: bytes, endpoint: Endpoint, timeout: float) -> AsyncIterator[bytes]:
        """Send a read-only request to one endpoint and yield its response messages. Raises `ClientError`.

        ``timeout`` applies to connecting and to each message, in seconds.
        """
        link = self._link(endpoint)
        try:
            tries, begun = 0, False
            while not begun:
                metadata = await self.credentials(timeout)
                try:
                    async for message in link.stream(path, body, timeout=timeout, metadata=metadata):
                        begun = True
                        yield message
                    return
                except RpcError as error:
                    if begun or self.login is None or not self.login.may_repeat(error.message, metadata, tries):
                        raise
                    tries += 1
        except RpcError as error:
            attempts = (Attempt(str(endpoint), _problem(error, endpoint)),)
            text = f"{endpoint}: {attempts[0].problem}"
            if judge(error, Effect.READ) is Verdict.REFUSED:
                raise RequestRefused(text, code=error.code, reason=error.message, attempts=attempts) from error
            raise Unavailable(text, attempts=attempts) from error

    async def open(self, path: str, endpoint: Endpoint, *, connect_within: float) -> LinkStream:
        """Open a bidirectional stream to a member that has a leader. Raises `RpcError`."""
        if self._closed:
            raise NotExecuted("the client is closed")
        credentials = await self.credentials(connect_within)
        return await self._link(endpoint).open(
            path, connect_within=connect_within, metadata=(*REQUIRE_LEADER, *credentials)
        )

    async def credentials(self, timeout: float) -> Metadata:
        """Return the authentication metadata for a call. A failed login raises `RpcError`, like a failed call."""
        if self.login is None:
            return ()
        try:
            return await self.login.credentials(timeout)
        except RequestRefused as refused:
            raise RpcError(refused.code, refused.reason) from refused
        except ClientError as error:
            raise RpcError(StatusCode.UNAVAILABLE, str(error), executed=Execution.NOT_EXECUTED) from error

    def failed(self, endpoint: Endpoint, error: RpcError) -> Attempt:
        """Record why a stream from `open` failed, so that other requests prefer other endpoints."""
        self._remember(endpoint, error)
        return Attempt(str(endpoint), _problem(error, endpoint))

    async def _call_once(self, request: _Request, endpoint: Endpoint) -> bytes:
        outcome = await self._attempt(request, endpoint, share=request.timeout)
        if isinstance(outcome, bytes):
            return outcome
        self._check_deadline(request)
        if outcome.executed is Execution.NOT_EXECUTED:
            raise Unavailable(f"{endpoint} cannot be reached: {request.tried[-1].problem}", attempts=request.tried)
        kind = Unavailable if outcome.code is StatusCode.UNAVAILABLE else NotExecuted
        raise kind(f"{endpoint}: {outcome.message}", attempts=request.tried)

    async def _call_with_retries(self, request: _Request) -> bytes:
        unreachable_rounds = 0
        pause = self.policy.pause_first
        while True:
            order = self.pool.order(self._now())
            reached = False
            for at, endpoint in enumerate(order):
                share = self._left(request) / (len(order) - at)
                outcome = await self._attempt(request, endpoint, share)
                if isinstance(outcome, bytes):
                    return outcome
                self._check_deadline(request)
                reached = reached or outcome.executed is not Execution.NOT_EXECUTED
            unreachable_rounds = 0 if reached else unreachable_rounds + 1
            if unreachable_rounds == self.policy.unreachable_rounds > 0:
                raise _unreachable_error(request, self.pool)
            await asyncio.sleep(min(pause * self._rng.uniform(0.5, 1.0), self._left(request)))
            if reached and self._left(request) < min(_LAST_ROUND_S, request.timeout / 4):
                # If the deadline cut an attempt short, "not executed" would become an unknown outcome without a reason.
                await asyncio.sleep(self._left(request))
                raise _deadline_error(request)
            self._check_deadline(request)
            pause = min(pause * self.policy.pause_factor, self.policy.pause_max)

    async def _attempt(self, request: _Request, endpoint: Endpoint, share: float) -> bytes | RpcError:
        """Return the response, or the error if the attempt was certainly not executed. Other errors are raised."""
        if request.login is None:
            return await self._attempt_with(request, endpoint, share, ())
        tries = 0
        while True:
            credentials = await request.login.credentials(self._left(request))
            try:
                return await self._attempt_with(request, endpoint, share, credentials)
            except RequestRefused as refused:
                if not request.login.may_repeat(refused.reason, credentials, tries):
                    raise
            self._check_deadline(request)
            tries += 1

    async def _attempt_with(
        self, request: _Request, endpoint: Endpoint, share: float, credentials: Metadata
    ) -> bytes | RpcError:
        if self._closed:
            raise NotExecuted("the client is closed", attempts=request.tried)
        try:
            answer = await self._link(endpoint).call(
                request.path,
                request.body,
                connect_within=min(share, self.policy.connect_timeout),
                timeout=share if request.effect is Effect.READ else self._left(request),
                metadata=(*request.metadata, *credentials) if credentials else request.metadata,
            )
        except RpcError as error:
            request.attempts.append(Attempt(str(endpoint), _problem(error, endpoint)))
            self._remember(endpoint, error)
            verdict = judge(error, request.effect)
            if verdict is Verdict.NOT_EXECUTED:
                return error
            raise self._final(verdict, error, request, endpoint) from error
        self.pool.record_success(endpoint)
        return answer

    def _remember(self, endpoint: Endpoint, error: RpcError) -> None:
        if error.executed is not Execution.ANSWERED:
            self.pool.record_failure(endpoint, self._now(), error.message)
        elif error.code not in (StatusCode.UNAVAILABLE, StatusCode.RESOURCE_EXHAUSTED):
            self.pool.record_success(endpoint)  # the endpoint is healthy; it rejected the request
        else:
            self.pool.record_unavailable(endpoint, error.message)

    def _final(self, verdict: Verdict, error: RpcError, request: _Request, endpoint: Endpoint) -> ClientError:
        """Build the error for a request that was refused or whose outcome is unknown."""
        tried = request.tried
        if verdict is Verdict.REFUSED:
            return refusal(error, tried)
        hint = "read the data back before repeating the request"
        if error.code is StatusCode.DEADLINE_EXCEEDED:
            return DeadlineOutcomeUnknown(
                f"{endpoint} did not answer within {format_duration(request.timeout)}; "
                "the request may or may not have been executed",
                attempts=tried,
                hint=hint,
            )
        return OutcomeUnknown(
            f"the request may or may not have been executed: {endpoint}: {_problem(error, endpoint)}",
            attempts=tried,
            hint=hint,
        )

    def _check_deadline(self, request: _Request) -> None:
        """Raise `DeadlineNotExecuted` if the deadline has passed."""
        if self._now() >= request.deadline:
            raise _deadline_error(request)

    def _left(self, request: _Request) -> float:
        """Return the seconds left. The first attempt gets the exact timeout, because its encoded form is cached."""
        return max(0.0, request.deadline - self._now()) if request.attempts else request.timeout

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()


def _deadline_error(request: _Request) -> DeadlineNotExecuted:
    return DeadlineNotExecuted(
        f"request not executed within {format_duration(request.timeout)}: {_summary(request.tried)}",
        attempts=request.tried,
        hint="check the state of each member with `plasma chainfire status`",
    )


def _unreachable_error(request: _Request, pool: EndpointPool) -> Unavailable:
    if len(pool) == 1:
        message = f"{pool.states[0].endpoint} cannot be reached: {request.attempts[-1].problem}"
    else:
        message = f"no endpoint can be reached: {_summary(request.tried)}"
    return Unavailable(
        message,
        attempts=request.tried,
        hint="check that the cluster is running and that the endpoints are correct",
    )


def _summary(attempts: tuple[Attempt, ...]) -> str:
    """Format the last error of each endpoint."""
    last = {attempt.endpoint: attempt.problem for attempt in attempts}
    if not last:
        return "no attempt was made"
    return "; ".join(f"{endpoint}: {problem}" for endpoint, problem in last.items())


def _problem(error: RpcError, endpoint: Endpoint) -> str:
    """Return a readable error text without the endpoint, which the caller adds."""
    text = error.message.removeprefix(f"{endpoint} is unreachable: ")
    refused = _ERRNO.match(text)
    return os.strerror(int(refused[1])).lower() if refused else text


def refusal(error: RpcError, attempts: tuple[Attempt, ...] = ()) -> RequestRefused:
    """Convert a server's rejection into the matching `RequestRefused` subclass."""
    kind = RequestRefused
    if error.code is StatusCode.OUT_OF_RANGE and error.message.endswith("has been compacted"):
        kind = Compacted
    elif error.code is StatusCode.NOT_FOUND and error.message.endswith("lease not found"):
        kind = LeaseNotFound
    hint = None
    if error.message in NO_USER:
        hint = "authentication is enabled: pass --user or Client(user=…); if members run with --iam, use `plasma login`"
    elif error.message in NOT_KNOWN:
        hint = "members accept `plasma login` tokens only when started with --iam; otherwise pass --user"
    elif error.message == NO_SPACE:
        hint = "a member's disk is full or the store has exceeded its quota; check `plasma chainfire members`"
    return kind(error.message, code=error.code, reason=error.message, attempts=attempts, hint=hint)
