"""A watch service on a real socket without a cluster, for tests that need their own limits and timers."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, TypeVar

from dict_store import new_machine

from plasmacloud.chainfire.services.watch import WatchService
from plasmacloud.rpc.proto.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from support.wait import DEADLINE_S

T = TypeVar("T")


class WatchServer:
    """``address``: of the gRPC server. Everything else happens on its loop."""

    def __init__(self) -> None:
        self.address = ""
        machine = new_machine()
        self.store = machine.store
        self.replica = SimpleNamespace(
            machine=machine,
            leader_id=1,
            between_leaders=False,
            config=SimpleNamespace(election_timeout_s=0.1),
        )
        self.service: Any = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event | None = None
        self.ready = threading.Event()

    async def run(self, **settings: Any) -> None:
        self.loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        self.service = WatchService(self.replica, **settings)  # type: ignore[arg-type]
        table = ServiceTable()
        self.service.register(table)
        server = Server(table)
        host, port = await server.start("127.0.0.1", 0)
        self.address = f"{host}:{port}"
        self.ready.set()
        await self._stop.wait()
        self.service.end()
        await server.close(1.0)

    def do(self, work: Callable[[], T]) -> T:
        """Run a function on the server's event loop, where entries are also applied, and return its result."""
        result: Future[T] = Future()

        def call() -> None:
            result.set_result(work())
            if self.store.watches.feeds:
                self.store.watches.wake()

        assert self.loop is not None
        self.loop.call_soon_threadsafe(call)
        return result.result(DEADLINE_S)

    def put(self, key: bytes, value: bytes = b"") -> None:
        self.do(lambda: self.store.put(PutRequest(key=key, value=value)))

    def delete(self, key: bytes, end: bytes = b"") -> None:
        self.do(lambda: self.store.delete_range(DeleteRangeRequest(key=key, range_end=end)))

    def compact(self, revision: int) -> None:
        self.do(lambda: self.store.compact(CompactionRequest(revision=revision)))

    def stop(self) -> None:
        assert self.loop is not None
        assert self._stop is not None
        self.loop.call_soon_threadsafe(self._stop.set)


@contextmanager
def watch_server(**settings: Any) -> Iterator[WatchServer]:
    server = WatchServer()
    thread = threading.Thread(target=lambda: asyncio.run(server.run(**settings)))
    thread.start()
    try:
        assert server.ready.wait(DEADLINE_S)
        yield server
    finally:
        server.stop()
        thread.join(DEADLINE_S)
