"""A server that keeps a history, serves watches from it, and breaks each of them as its script says."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from enum import Enum

import msgspec

from plasmacloud.rpc.proto import kv_pb2, rpc_pb2
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable, StreamCall, UnaryCall
from plasmacloud.rpc.status import RpcError, StatusCode


class Fault(Enum):
    """How a watch ends."""

    LOST = "the connection breaks"
    ENDED = "the stream ends well"
    NO_LEADER = "the member has lost its leader"
    SILENT = "nothing more comes, and no call is answered on this connection"


class Session(msgspec.Struct, frozen=True):
    """How one watch is served: so many revisions in an answer, or each in fragments; broken after so many answers."""

    revisions_per_answer: int
    fragments: bool
    progress: bool
    answers: int
    fault: Fault


History = dict[int, int]
"""How many events each revision has. Their keys are numbered."""


class WatchServer:
    """Serves one watch after the other by the sessions, and those after them well."""

    def __init__(self, history: History, sessions: Sequence[Session]) -> None:
        self.history = history
        self.sessions = list(sessions)
        self.starts: list[int] = []
        self.status = {"leader": 1}
        self._frozen: set[object] = set()
        table = ServiceTable()
        table.stream("/etcdserverpb.Watch/Watch", self._watch)
        table.unary("/etcdserverpb.Maintenance/Status", self._status)
        self.server = Server(table)

    def _status(self, call: UnaryCall, body: bytes) -> None:
        if call.connection not in self._frozen:
            call.reply(rpc_pb2.StatusResponse(version="3.5.8", **self.status).SerializeToString())

    async def _watch(self, call: StreamCall) -> None:
        request = rpc_pb2.WatchRequest.FromString(await anext(call)).create_request
        self.starts.append(request.start_revision)
        session = self.sessions.pop(0) if self.sessions else Session(1, False, False, 1 << 30, Fault.LOST)
        answers = self._answers(request.start_revision, session)
        for _ in range(session.answers):
            answer = next(answers, None)
            if answer is None:
                break
            await call.send(answer.SerializeToString())
        else:
            await self._break(call, session.fault)
            return
        async for _ in call:  # it is up to date; progress is asked for now and then
            await call.send(_answer(max(self.history), watch_id=-1).SerializeToString())

    async def _break(self, call: StreamCall, fault: Fault) -> None:
        match fault:
            case Fault.LOST:
                call.connection.abort()
            case Fault.NO_LEADER:
                raise RpcError(StatusCode.UNAVAILABLE, "etcdserver: no leader")
            case Fault.SILENT:
                self._frozen.add(call.connection)
                await asyncio.Event().wait()

    def _answers(self, start: int, session: Session) -> Iterator[rpc_pb2.WatchResponse]:
        yield _answer(max(self.history), created=True)
        revisions = [revision for revision in sorted(self.history) if revision >= start]
        while revisions:
            now, revisions = revisions[: session.revisions_per_answer], revisions[session.revisions_per_answer :]
            events = [event for revision in now for event in _events(revision, self.history[revision])]
            if session.fragments:
                for event in events[:-1]:
                    yield _answer(now[-1], events=[event], fragment=True)
                events = events[-1:]
            yield _answer(now[-1], events=events)
            if session.progress:
                yield _answer(now[-1])


def _answer(revision: int, **fields: object) -> rpc_pb2.WatchResponse:
    return rpc_pb2.WatchResponse(header=rpc_pb2.ResponseHeader(revision=revision), **fields)  # type: ignore[arg-type]


def _events(revision: int, count: int) -> list[kv_pb2.Event]:
    return [kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"%d" % at, mod_revision=revision)) for at in range(count)]


@asynccontextmanager
async def watch_server(history: History, sessions: Sequence[Session]) -> AsyncIterator[tuple[WatchServer, str]]:
    """The server and its endpoint."""
    scripted = WatchServer(history, sessions)
    host, port = await scripted.server.start("127.0.0.1", 0)
    try:
        yield scripted, f"{host}:{port}"
    finally:
        await scripted.server.close(0.0)
