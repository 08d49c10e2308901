"""The background job that writes and syncs the log, so that the event loop does not wait for the disk.

Each piece of work takes the queued requests, writes them as one group, and returns them with a single wakeup of the
event loop. The next group accumulates during the sync. This is group commit, which adapts to the speed of the disk.

After a failed write or sync the state on disk is unknown, and on Linux a second fsync may report success for dropped
data. The first failure therefore ends the job: no later request is written or acknowledged.

Lack of space for the next segment is not such a failure, because nothing was written. Requests that still fit the open
segment are written one by one; the first that does not fit, and all later ones, wait for space.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from plasmacloud.raft_storage.wal_errors import NoSegment, WriteFailed
from plasmacloud.raft_storage.wal_writer import AppendRequest
from plasmacloud.raft_storage.workers import Report, Workers

_MAX_GROUP_BYTES = 4 * 1024 * 1024
_SPACE_RETRY_S = 0.5  # retry interval while the disk is full


class Flusher:
    """Runs ``write`` on a worker. ``done`` holds finished requests, in order, until the owner takes them."""

    def __init__(
        self, write: Callable[[Sequence[AppendRequest]], None], notify: Callable[[], None], workers: Workers
    ) -> None:
        self._write = write
        self._notify = notify
        self._queue: deque[AppendRequest] = deque()
        self._group: list[AppendRequest] = []  # written, not yet reported
        self._problem: WriteFailed | None = None
        self._stopping = False
        self._one_by_one = False  # there is no space for a segment, and little is left of the open one
        self.done: deque[AppendRequest] = deque()
        self.failure: WriteFailed | None = None  # set once, by the worker, before `notify`
        self._worker = workers.start("wal-flusher", self._write_group)

    def submit(self, request: AppendRequest) -> None:
        """Queue a request and return at once."""
        self._queue.append(request)
        self._worker.wake()

    def wait(self, request: AppendRequest, timeout_s: float) -> None:
        """Submit a request and wait until it was written or the flusher failed; raises `WriteFailed`."""
        finished = threading.Event()
        request.finished = finished.set
        self.submit(request)
        deadline = time.monotonic() + timeout_s
        while not finished.wait(0.05):
            if self.failure is not None:  # it may have died without seeing this request
                break
            if time.monotonic() > deadline:
                raise WriteFailed(f"the log was not written within {timeout_s:g} s", hint="check the disk")
        if self.failure is not None:
            raise self.failure

    def stop(self, timeout_s: float) -> bool:
        """Write the queued requests if there is space, then stop. Return False on timeout."""
        self._stopping = True
        return self._worker.stop(timeout_s)

    def _write_group(self) -> Report | None:
        queue = self._queue
        if not queue or self._problem is not None:
            return None
        group: list[AppendRequest] = []
        size_bytes = 0
        while queue and size_bytes < _MAX_GROUP_BYTES:
            request = queue.popleft()
            group.append(request)
            size_bytes += request.size_bytes
            if self._one_by_one:
                break
        try:
            self._write(group)
        except NoSegment:
            return self._put_back(group)
        except WriteFailed as error:
            self._problem = error
        except Exception as error:  # noqa: BLE001 - a bug must stop acknowledgements exactly like a broken disk
            self._problem = WriteFailed(f"internal error in the log writer: {error!r}")
            self._problem.__cause__ = error
        self._one_by_one = self._one_by_one and bool(queue)
        self._group = group
        return self._report

    def _put_back(self, group: list[AppendRequest]) -> Report | None:
        self._one_by_one = len(group) > 1
        if self._stopping and not self._one_by_one:
            self._queue.clear()  # never acknowledged, so safe to drop
            return None
        self._queue.extendleft(reversed(group))
        return self._worker.wake if self._one_by_one else partial(self._worker.wake, _SPACE_RETRY_S)

    def _report(self) -> None:
        group, self._group = self._group, []
        self.failure = self._problem
        if self.failure is None:
            self.done.extend(group)
        for request in group:
            if request.finished is not None:
                request.finished()
        self._notify()
        if self._queue:  # more than one group was waiting
            self._worker.wake()
