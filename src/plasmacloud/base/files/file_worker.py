"""Runs file operations on a thread, so that a stalled disk cannot block the loop that asks for them."""

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Final

_WAIT_S: Final = 0.25


class FileWorker:
    """Executes operations in order. Unlike an executor's, its thread does not keep the interpreter from exiting."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[tuple[Callable[[], object], Future[None]]] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="files", daemon=True)
        self._overdue: Future[None] | None = None
        self._last: Future[None] | None = None

    @property
    def is_idle(self) -> bool:
        """Whether every operation has finished. Until then, a stalled disk could block ``exec``."""
        return self._last is None or self._last.done()

    def submit(self, operation: Callable[[], object]) -> Future[None]:
        """Queue an operation without waiting for it."""
        if self._thread.ident is None:
            self._thread.start()
        future: Future[None] = Future()
        self._queue.put((operation, future))
        self._last = future
        return future

    def call(self, operation: Callable[[], object]) -> None:
        """Execute an operation and raise its error. If the disk is slow, return early and let it finish later."""
        future = self.submit(operation)
        if self._overdue is None or self._overdue.done():
            if wait([future], _WAIT_S).done:
                future.result()
            else:
                self._overdue = future

    def _run(self) -> None:
        while True:
            operation, future = self._queue.get()
            if future.set_running_or_notify_cancel():
                try:
                    operation()
                    future.set_result(None)
                except Exception as error:  # noqa: BLE001 - The future delivers it.
                    future.set_exception(error)
