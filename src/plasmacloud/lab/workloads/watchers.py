"""Watchers: clients that watch one key range, moving from node to node, and record every message they receive.

They use the raw protocol, because the client library would hide what the checks need to see: it drops duplicates and
requests one revision more than it needs. These watchers request exactly the next revision. They leave a node when the
stream ends, or when the stream is silent and the node fails a status request or reports no leader.
"""

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from enum import Enum
from types import TracebackType

from plasmacloud.base.keys import prefix_end
from plasmacloud.client.endpoints import Endpoint
from plasmacloud.client.link import Link, LinkStream
from plasmacloud.lab.engine.change_signal import ChangeSignal
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.proto.kv_pb2 import Event
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.verify.events import WatcherStarted
from plasmacloud.verify.watches import MessageKind, WatchEvent, WatchMessage

_WATCH = "/etcdserverpb.Watch/Watch"
_STATUS = "/etcdserverpb.Maintenance/Status"
_NEEDS_LEADER = (("hasleader", "true"),)
_SILENCE_S = 0.25
_ANSWER_S = 0.5
_OPEN_S = 1.0
_PAUSE_S = 0.02
_READ_S = 5.0
_LOOK_S = 0.1
_LEFT, _READ_ANEW = "left", "read the state instead"


class WatcherMode(Enum):
    """The behavior of a watcher.

    ``STEADY`` stays on its node until that fails. ``RESTLESS`` switches nodes at random times. ``SLEEPER`` watches
    briefly, then reconnects only after its revision has been compacted.
    """

    STEADY = "steady"
    RESTLESS = "restless"
    SLEEPER = "sleeper"


class WatchReader:
    """A watcher of all keys under ``prefix``, starting at the first revision."""

    def __init__(self, readers: "WatchReaders", number: int, habit: WatcherMode) -> None:
        self.number = number
        self.habit = habit
        self.last = 0
        """The watcher has received all events up to this revision."""
        self.came_late = False
        """Whether the watcher has been told that its revision was compacted."""
        self._readers = readers
        self._rig = readers.rig
        self._rng = random.Random(f"{readers.rig.plan.seed}/reader/{number}")
        self._at = number
        self._leave_at = 0.0

    async def run(self) -> None:
        """Watch until cancelled."""
        self._rig.record(
            WatcherStarted, watcher=self.number, node=self._node(), sleeps=self.habit is WatcherMode.SLEEPER
        )
        while True:
            node = self._node()
            try:
                problem = await self._watch(node)
            except (RpcError, AttemptFailed) as error:
                problem = str(error)
            self._say(node, MessageKind.ENDED, problem=problem)
            self._at += 1
            if problem == _LEFT and self.habit is WatcherMode.SLEEPER:
                await self._sleep()
            await asyncio.sleep(_PAUSE_S)

    def _node(self) -> str:
        names = self._rig.cluster.names
        return names[self._at % len(names)]

    async def _sleep(self) -> None:
        """Wait until the watcher's next revision has been compacted."""
        while not self._readers.finishing and self._readers.oldest() <= self.last + 1:  # noqa: ASYNC110 - seldom
            await asyncio.sleep(_LOOK_S)

    async def _watch(self, node: str) -> str:
        """Run one watch stream and return why it ended. Raises `RpcError` or `AttemptFailed` if the node failed."""
        spec = self._rig.cluster[node].spec
        link = Link(Endpoint(spec.client.host, spec.client.port), connect_timeout=_OPEN_S)
        try:
            with closing(await link.open(_WATCH, connect_within=_OPEN_S, metadata=_NEEDS_LEADER)) as stream:
                return _READ_ANEW if await self._create(node, stream) else await self._listen(node, stream)
        finally:
            await link.close()

    async def _create(self, node: str, stream: LinkStream) -> bool:
        """Create a watch at the next revision. Return True if that was compacted and the state was read instead."""
        start = self.last + 1
        create = rpc_pb2.WatchCreateRequest(
            key=self._readers.prefix.encode(), range_end=prefix_end(self._readers.prefix), start_revision=start
        )
        await stream.send(rpc_pb2.WatchRequest(create_request=create).SerializeToString())
        answer = _parse(await stream.receive(_OPEN_S))
        if not answer.created:
            raise RpcError(StatusCode.INTERNAL, "the first response does not confirm that the watch was created")
        self._say(node, MessageKind.OPENED, revision=start)
        loop = asyncio.get_running_loop()
        self._leave_at = loop.time() + (
            self._rng.uniform(0.5, 3.0)
            if self.habit is WatcherMode.RESTLESS
            else 1.0
            if self.habit is WatcherMode.SLEEPER
            else 1e9
        )
        return await self._compacted(node, answer)

    async def _compacted(self, node: str, answer: rpc_pb2.WatchResponse) -> bool:
        """If the response reports a compaction, read the current state to resume from, and return True."""
        if not answer.canceled:
            return False
        if not answer.compact_revision:
            raise RpcError(StatusCode.UNAVAILABLE, answer.cancel_reason or "the node has cancelled the watch")
        self._say(node, MessageKind.COMPACTED, revision=answer.compact_revision)
        self.came_late = True
        api = self._rig.node_api(node)
        try:
            revision, _ = await api.read(self._readers.prefix, timeout=_READ_S)
            found = await api.read_prefix(self._readers.prefix, revision, timeout=_READ_S)
        finally:
            await api.close()
        events = tuple(WatchEvent(record.key, record.value, record.mod_revision) for record in found)
        self._say(node, MessageKind.LISTED, revision=revision, events=events)
        self._heard(revision)
        return True

    async def _listen(self, node: str, stream: LinkStream) -> str:
        loop = asyncio.get_running_loop()
        while self._readers.finishing or loop.time() < self._leave_at:
            try:
                answer = _parse(await stream.receive(_SILENCE_S))
            except RpcError as error:
                if error.code is not StatusCode.DEADLINE_EXCEEDED:
                    raise
                status = rpc_pb2.StatusResponse.FromString(await stream.ask(_STATUS, b"", within=_ANSWER_S))
                if not status.leader:
                    raise RpcError(StatusCode.UNAVAILABLE, "the node reports no leader") from error
                continue
            if await self._compacted(node, answer):
                return _READ_ANEW
            if answer.events:
                self._say(node, MessageKind.EVENTS, events=tuple(map(_event, answer.events)))
                self._heard(answer.events[-1].kv.mod_revision)
        return _LEFT

    def _heard(self, revision: int) -> None:
        self.last = max(self.last, revision)
        self._readers.changes.notify()

    def _say(
        self, node: str, said: MessageKind, *, revision: int = 0, events: tuple[WatchEvent, ...] = (), problem: str = ""
    ) -> None:
        at_ns = time.monotonic_ns()
        message = WatchMessage(self.number, self._rig.trial, node, at_ns, said, revision, events, problem)
        self._rig.recorder.watch(message)


class WatchReaders:
    """All watchers of a key range, as an async context manager. ``oldest`` returns the oldest retained revision."""

    def __init__(
        self, rig: Rig, prefix: str, habits: Sequence[WatcherMode], oldest: Callable[[], int] = lambda: 0
    ) -> None:
        self.rig = rig
        self.prefix = prefix
        self.oldest = oldest
        self.finishing = False
        self.changes = ChangeSignal()
        self.readers = [WatchReader(self, number, habit) for number, habit in enumerate(habits)]
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> "WatchReaders":
        self._tasks = [asyncio.create_task(reader.run()) for reader in self.readers]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            # A crashed watcher is a failure of the lab, and must not look like a silent node.
            if isinstance(result, Exception) and error is None:
                raise result

    async def all_watch(self, *, timeout: float) -> None:
        """Wait until every watcher has received an event. Raises `WaitTimeout` on timeout."""
        if not await self.changes.until(lambda: all(reader.last for reader in self.readers), timeout=timeout):
            late = ", ".join(str(reader.number) for reader in self.readers if not reader.last)
            raise WaitTimeout(f"watchers {late} received no event within {timeout:g} s")

    async def sleepers_came_late(self, *, timeout: float) -> bool:
        """Wait until every sleeper has resumed at a compacted revision once. Return False on timeout."""
        sleepers = [reader for reader in self.readers if reader.habit is WatcherMode.SLEEPER]
        return await self.changes.until(lambda: all(reader.came_late for reader in sleepers), timeout=timeout)

    async def wait_until_caught_up(self, revision: int, *, timeout: float) -> bool:
        """Stop watchers from leaving or sleeping, and wait until all have reached this revision."""
        self.finishing = True
        return await self.changes.until(
            lambda: all(reader.last >= revision for reader in self.readers), timeout=timeout
        )


def _event(event: Event) -> WatchEvent:
    value = None if event.type == Event.DELETE else event.kv.value.decode()
    return WatchEvent(event.kv.key.decode(), value, event.kv.mod_revision)


def _parse(body: bytes | None) -> rpc_pb2.WatchResponse:
    if body is None:
        raise RpcError(StatusCode.UNAVAILABLE, "the node has ended the stream")
    return rpc_pb2.WatchResponse.FromString(body)
