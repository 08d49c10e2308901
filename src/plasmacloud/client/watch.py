"""A watch with failover that delivers every revision exactly once, complete and in order.

When a member dies, loses its leader or stops responding, the watch resumes at another member from the last delivered
revision. It requests that revision again and discards it, because etcd before 3.5.18 drops a deletion at exactly the
compaction revision. This way, any compaction that may have removed an event raises `Compacted`.

Before it resumes, the watch reads the key of its last event at the last delivered revision. If the store lacks that
revision, or has another version of the key, it has gone back in time, and the watch raises `RolledBack`.

A frozen member keeps its connections open, so an idle stream is probed: the member must answer a small call on the same
connection and must know a leader. Other responses on the connection, such as lease renewals, postpone the probe.
A member whose disk has stalled passes that test, but shows committed entries that it does not apply, and is left too.

On an idle range the member reports the watch's progress periodically and on request. Requested progress responses are
ordered with the events since etcd 3.4.25 and 3.5.8; from older versions they count only as a sign of liveness.
"""

import asyncio
import contextlib
import re
from collections import deque
from collections.abc import Callable
from itertools import groupby
from types import TracebackType
from typing import Final, Self

from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import until_tick_s
from plasmacloud.client import types
from plasmacloud.client.calls import Caller, refusal
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.errors import Attempt, Compacted, RequestRefused, Unavailable
from plasmacloud.client.link import LinkStream
from plasmacloud.client.outcome import REFUSALS
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import Execution, RpcError, StatusCode

_WATCH = "/etcdserverpb.Watch/Watch"
_RANGE = "/etcdserverpb.KV/Range"
_STATUS = "/etcdserverpb.Maintenance/Status"

FUTURE_REVISION: Final = "required revision is a future revision"
SILENCE_S: Final = 0.5
"""The idle time after which the member is probed."""
ANSWER_S: Final = 1.0
"""The timeout for a probe and for creating the watch. The latter grows while all members are slow."""
QUESTION_S: Final = 5.0
"""The maximum interval between probes of an idle watch, even if the connection carries other responses."""
_STALLED_PROBES: Final = 4
"""The number of consecutive probes that must find a member stuck at the same entry."""
_FIRST_REVISION: Final = 2
"""Revision 1 is the empty store."""
_PROGRESS_ASKED: Final = rpc_pb2.WatchRequest(progress_request=rpc_pb2.WatchProgressRequest()).SerializeToString()

log = get_logger("client")


class Watch:
    """An asynchronous iterator that yields one `WatchBatch` for each revision that changed the watched range.

    Events are fetched only as they are consumed, so a slow consumer's backlog stays on the server. Once established,
    the watch reconnects indefinitely. Raises `Unavailable` if no member accepts it initially within ``timeout``
    seconds, `Compacted` if undelivered revisions were compacted, and `RequestRefused` if the request itself is
    rejected.

    The watch ends when it is no longer referenced after ``async for``; use ``async with`` or `aclose` to end it at
    once. Cancelling a wait for the next batch loses no events.
    """

    def __init__(
        self,
        caller: Caller,
        start: bytes,
        end: bytes,
        start_revision: int,
        prev_kv: bool,
        progress: bool,
        timeout_s: float,
    ) -> None:
        self.revision = max(0, start_revision - 1)
        """The revision up to which all events have been delivered."""
        self.heard_at = 0.0
        """The loop time of the last response from the member that serves the watch."""
        self.on_resume: Callable[[], None] = lambda: None
        """Called after each reconnection, before any further event is delivered."""
        self._seen = 0  # the latest revision that the store is known to have had
        self._witness: types.Event | None = None  # the last change in the range up to that revision
        self._rollbacks = caller.timeline.rollbacks
        self._caller = caller
        self._range = (start, end)
        self._start_revision = start_revision
        self._prev_kv = prev_kv
        self._progress = progress
        self._timeout_s = timeout_s
        self._ready: deque[types.WatchBatch] = deque()
        self._fragments: list[types.Event] = []  # events of a partially received revision
        self._stream: LinkStream | None = None
        self._endpoint: Endpoint | None = None
        self._version = ""  # the member's version, known after the first probe
        self._asked_at = 0.0  # loop time of the last probe
        self._applied_index = 0  # the member's, at that probe
        self._stalled_probes = 0
        self._watching = False  # the watch has been established at least once
        self._closed = False
        self._log_ins = 0  # logins since the watch was last established
        self._loop: asyncio.AbstractEventLoop | None = None

    def continue_from(self, revision: int, newest: types.KeyValue | None) -> None:
        """Tell a new watch the revision and the newest key of the preceding read, so that it notices their loss."""
        self._seen, self._witness = revision, types.Event(types.EventKind.PUT, newest) if newest else None

    async def request_progress(self) -> bool:
        """Ask the member for its current revision, and return whether a batch with that revision can be expected."""
        if (stream := self._stream) is not None:
            with contextlib.suppress(RpcError):  # The reader of the stream handles its failure.
                await (stream.send(_PROGRESS_ASKED) if self._version else self._probe(stream))
        return answers_in_order(self._version)

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End the watch."""
        self._closed = True
        self._ready.clear()
        self._leave()

    def __del__(self) -> None:
        if self._stream is not None and self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._stream.close)

    async def __anext__(self) -> types.WatchBatch:
        while True:
            while not self._ready:
                if self._closed:
                    raise StopAsyncIteration
                if self._stream is None:
                    await self._open()
                try:
                    await self._read()
                except RpcError as error:
                    self._interrupted(error)
            batch = self._ready.popleft()
            self.revision = self._seen = batch.revision
            self._witness = batch.events[-1] if batch.events else self._witness
            if batch.events or self._progress:
                return batch

    # Stream management

    async def _open(self) -> None:
        """Find a member that accepts the watch."""
        self._loop = asyncio.get_running_loop()
        policy = self._caller.policy
        deadline_s = self._loop.time() + self._timeout_s
        pause_s, answer_s = policy.pause_first, ANSWER_S
        while not self._closed:
            attempts: list[Attempt] = []
            for endpoint in self._caller.pool.order(self._loop.time()):
                try:
                    await self._create(endpoint, answer_s)
                except RpcError as error:
                    attempts.append(self._caller.failed(endpoint, error))
                    if _refused(error):
                        raise refusal(error, tuple(attempts)) from error
                else:
                    self._caller.pool.record_success(endpoint)
                    if self._watching:
                        self.on_resume()
                    self._watching = True
                    return
            if not self._watching and self._loop.time() >= deadline_s:
                summary = "; ".join(f"{attempt.endpoint}: {attempt.problem}" for attempt in attempts)
                raise Unavailable(f"no member accepted the watch: {summary}", attempts=tuple(attempts))
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * policy.pause_factor, policy.pause_max)
            answer_s = min(answer_s * 1.5, max(ANSWER_S, self._timeout_s))

    async def _create(self, endpoint: Endpoint, answer_s: float) -> None:
        """Start the watch at one member."""
        start, end = self._range
        start_revision = max(self.revision, self._start_revision)
        request = rpc_pb2.WatchCreateRequest(
            key=start,
            range_end=end,
            start_revision=max(start_revision, _FIRST_REVISION) if start_revision else 0,
            prev_kv=self._prev_kv,
            progress_notify=True,
            fragment=True,
        )
        stream = await self._caller.open(_WATCH, endpoint, connect_within=answer_s)
        try:
            await stream.send(rpc_pb2.WatchRequest(create_request=request).SerializeToString())
            body = await stream.receive(answer_s)
            answer = _parse(body)
            if answer.canceled:
                raise self._ended(answer)
            self._log_ins = 0
            if self._seen and (self._watching or answer.header.revision < self._seen):
                await self._check_history(stream, answer_s)
        except BaseException as error:
            stream.close(silent=isinstance(error, RpcError) and error.code is StatusCode.DEADLINE_EXCEEDED)
            raise
        if not self.revision and not self._start_revision:
            self.revision = self._seen = answer.header.revision  # "from now on" starts after this revision
        self._stream, self._endpoint = stream, endpoint
        self.heard_at = stream.heard_at

    async def _check_history(self, stream: LinkStream, answer_s: float) -> None:
        """Raise `RolledBack` if the store has lost what this watch has seen. A member that merely lags passes."""
        witness = self._witness
        key = witness.kv.key if witness else self._range[0]
        request = rpc_pb2.RangeRequest(key=key, revision=self._seen, count_only=witness is None).SerializeToString()
        credentials = await self._caller.credentials(answer_s)
        try:
            body = await stream.ask(_RANGE, request, within=answer_s, metadata=credentials)
        except RpcError as error:
            if not _refused(error):
                raise
            is_intact = not error.message.endswith(FUTURE_REVISION)  # The stream itself reports a compaction.
        else:
            stored = types.range_result(rpc_pb2.RangeResponse.FromString(body)).first
            is_intact = witness is None or stored == (witness.kv if witness.kind is types.EventKind.PUT else None)
        if not is_intact:
            raise self._caller.timeline.report(self._rollbacks, self._seen)

    def _interrupted(self, error: RpcError) -> None:
        """Close a failed stream. Raise if every other member would refuse the watch too."""
        if self._closed:
            return
        assert self._endpoint is not None
        attempt = self._caller.failed(self._endpoint, error)
        self._leave(silent=error.executed is not Execution.ANSWERED)
        if _refused(error):
            raise refusal(error, (attempt,)) from error
        log.debug("watch failed; resuming", member=attempt.endpoint, problem=attempt.problem, revision=self.revision)

    def _leave(self, *, silent: bool = False) -> None:
        stream, self._stream = self._stream, None
        self._fragments, self._version = [], ""
        self._stalled_probes = 0
        if stream is not None:
            stream.close(silent=silent)

    # Response handling

    async def _read(self) -> None:
        """Receive and handle one message, or probe the member if the stream is idle."""
        stream = self._stream
        assert stream is not None
        try:
            body = await stream.receive(until_tick_s(SILENCE_S))
        except RpcError as error:
            if error.code is not StatusCode.DEADLINE_EXCEEDED:
                raise
            now = asyncio.get_running_loop().time()
            # The watches of a connection wake up together. One probe is enough, unless it stays unanswered.
            silence_s = SILENCE_S * (2.5 if stream.is_being_asked else 1.1)
            if stream.heard_at < now - silence_s or self._asked_at < now - QUESTION_S or self._stalled_probes:
                self._asked_at = now
                await self._probe(stream)
        else:
            self._take(_parse(body))
        self.heard_at = stream.heard_at

    async def _probe(self, stream: LinkStream) -> None:
        """Check that the member responds and has a leader, then request watch progress. Raises `RpcError`."""
        credentials = await self._caller.credentials(ANSWER_S)
        answer = await stream.ask(_STATUS, b"", within=ANSWER_S, metadata=credentials)
        status = rpc_pb2.StatusResponse.FromString(answer)
        if not status.leader:
            raise RpcError(StatusCode.UNAVAILABLE, "the member has no leader")
        if status.raftAppliedIndex != self._applied_index:
            self._applied_index, self._stalled_probes = status.raftAppliedIndex, 0
        if 0 < status.raftAppliedIndex < status.raftIndex and len(self._caller.pool) > 1:
            self._stalled_probes += 1
        if self._stalled_probes >= _STALLED_PROBES:
            raise RpcError(StatusCode.UNAVAILABLE, "the member does not apply its log")
        self._version = status.version if stream is self._stream else ""
        if status.header.revision != self.revision:
            await stream.send(_PROGRESS_ASKED)

    def _take(self, answer: rpc_pb2.WatchResponse) -> None:
        if answer.canceled:
            raise self._ended(answer)
        if answer.events:
            self._take_events(answer)
            return
        says_how_far = not answer.created and (answer.watch_id >= 0 or answers_in_order(self._version))
        if says_how_far and answer.header.revision > self.revision and not self._fragments:
            self._ready.append(types.WatchBatch(answer.header.revision, ()))

    def _take_events(self, answer: rpc_pb2.WatchResponse) -> None:
        """Group events into batches by revision. A fragment's last revision may continue in the next response."""
        events = self._fragments + [types.event(event) for event in answer.events]
        unfinished = events[-1].kv.mod_revision if answer.fragment else 0
        self._fragments = []
        for revision, group in groupby(events, lambda event: event.kv.mod_revision):
            if revision == unfinished:
                self._fragments = list(group)
            elif revision > self.revision:
                self._ready.append(types.WatchBatch(revision, tuple(group)))

    def _ended(self, answer: rpc_pb2.WatchResponse) -> RequestRefused | RpcError:
        """Return the error for a watch that the member cancelled. An `RpcError` means that a retry may succeed."""
        reason = answer.cancel_reason or "the member has cancelled the watch"
        login = self._caller.login
        if login is not None and login.may_open_again(reason, self._log_ins):
            self._log_ins += 1
            return RpcError(StatusCode.UNAVAILABLE, f"logging in again: {reason}")
        if not answer.compact_revision:
            denied = "permission denied" in reason
            code = StatusCode.PERMISSION_DENIED if denied else StatusCode.FAILED_PRECONDITION
            return RequestRefused(reason, code=code, reason=reason)
        error = Compacted(
            f"revisions after {self.revision} were compacted; the oldest available is {answer.compact_revision}",
            code=StatusCode.OUT_OF_RANGE,
            reason=reason,
            hint="read the range again, then watch from the revision after that read",
        )
        error.revision = answer.compact_revision
        return error


def answers_in_order(version: str) -> bool:
    """Return whether this server version orders progress responses after all events up to their revision."""
    if "chainfire" in version:
        return True
    numbers = tuple(map(int, re.findall(r"\d+", version)[:3]))
    return numbers >= (3, 5, 8) or (3, 4, 25) <= numbers < (3, 5)


def _refused(error: RpcError) -> bool:
    """Return whether the error concerns the request itself, so that every member would refuse it."""
    return error.executed is Execution.ANSWERED and error.code in REFUSALS


def _parse(body: bytes | None) -> rpc_pb2.WatchResponse:
    if body is None:
        raise RpcError(StatusCode.UNAVAILABLE, "the member closed the watch stream")
    return rpc_pb2.WatchResponse.FromString(body)
