"""Threads that run one at a time, and the primitives on which they block.

A thread is a greenlet. It runs until it blocks or is preempted at a lock or a system call, and continues after a random
delay, so the seed decides the order of the threads.
"""

import queue
from asyncio import AbstractEventLoop, current_task, events, tasks
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Generic, TypeVar

from greenlet import getcurrent, greenlet

from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.runtime.disk import PowerLoss

if TYPE_CHECKING:
    from plasmacloud.sim.kernel.machine import Process

T = TypeVar("T")
_PREEMPTED_SHARE = 0.05
_WAKE_NS = 50_000
_STARVED_SHARE, _STARVED_NS = 0.02, 5_000_000


class Thread(greenlet):  # type: ignore[misc]  # greenlet has no type hints
    """A thread of a simulated process, which starts soon after it is created."""

    def __init__(self, process: "Process", job: Callable[[], object]) -> None:
        super().__init__(self._run, process.kernel.scheduler)
        self.process = process
        self._job = job
        self._world, self._random = process.kernel.world, process.kernel.rng.random
        self._wait = 0  # the number of the current wait, which makes the timers of earlier ones harmless
        self._is_woken = False
        process.threads[self] = None
        self.wake()

    def _run(self) -> None:
        try:
            self._job()
        except BaseException as error:  # noqa: BLE001 - the run ends with it
            self.process.crash(error)
        finally:
            del self.process.threads[self], self._job

    def wake(self) -> None:
        """End the current wait after a scheduling delay."""
        if not self._is_woken:
            self._is_woken = True
            delay_ns = int(self._random() * (_STARVED_NS if self._random() < _STARVED_SHARE else _WAKE_NS))
            self._world.at(self._world.now_ns + delay_ns, None, self._resume, self._wait)

    def _resume(self, wait: int) -> None:
        process = self.process
        if wait != self._wait or not process.is_alive:
            return
        if process.is_paused:
            self._is_woken = False
            process.runnable.append(self)
            return
        self._wait += 1
        self._is_woken = False
        process.kernel.enter(process)
        self.switch()

    def block(self, timeout_s: float | None = None) -> None:
        """Let other threads run until `wake` is called or the time has passed."""
        kernel = self.process.kernel
        if kernel.has_ended:
            raise PowerLoss
        if timeout_s is not None:
            self._world.at(self._world.now_ns + int(timeout_s * NS_PER_S) + 1000, None, self._resume, self._wait)
        # For asyncio, all greenlets are one thread, with one running loop and one current task.
        loop: AbstractEventLoop | None = events._get_running_loop()
        if loop is None:
            kernel.scheduler.switch()
            return
        if task := current_task(loop):
            tasks._leave_task(loop, task)
        events._set_running_loop(None)
        try:
            kernel.scheduler.switch()
        finally:
            events._set_running_loop(loop)
            if task:
                tasks._enter_task(loop, task)

    def preempt(self) -> None:
        """Let other threads run first, now and then."""
        if self._random() < _PREEMPTED_SHARE:
            self.wake()
            self.block()


def is_simulated() -> bool:
    """Return whether the caller runs in a simulated process."""
    return type(getcurrent()) is Thread


def current_thread() -> Thread:
    thread = getcurrent()
    assert isinstance(thread, Thread), "only a simulated process may call this"
    return thread


def current_process() -> "Process":
    return current_thread().process


class WaitQueue:
    """The threads that wait for a change of one object."""

    def __init__(self) -> None:
        self._threads: list[Thread] = []

    def notify(self) -> None:
        for thread in self._threads:
            thread.wake()

    def wait_for(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Block until the condition holds, and return False if the time passes first."""
        if condition():
            return True
        if timeout_s == 0:
            return False
        thread = current_thread()
        world = thread.process.kernel.world
        began_ns = world.now_ns
        self._threads.append(thread)
        try:
            while True:
                left_s = None if timeout_s is None else timeout_s - (world.now_ns - began_ns) / NS_PER_S
                if left_s is not None and left_s <= 0:
                    return False
                thread.block(left_s)
                if condition():
                    return True
        finally:
            self._threads.remove(thread)


class Lock:
    """The substitute for `threading.Lock`, on which the standard conditions, events and futures are built."""

    def __init__(self) -> None:
        self._owner: greenlet | None = None
        self._waiters = WaitQueue()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        thread = getcurrent()
        if type(thread) is Thread:
            thread.preempt()
        if self._owner is not None:
            timeout_s = (None if timeout < 0 else timeout) if blocking else 0
            if not self._waiters.wait_for(lambda: self._owner is None, timeout_s):
                return False
        self._owner = thread
        return True

    def release(self, *_exception: object) -> None:
        self._owner = None
        self._waiters.notify()

    def locked(self) -> bool:
        return self._owner is not None

    __enter__, __exit__ = acquire, release


class ReentrantLock(Lock):
    """The substitute for `threading.RLock`."""

    _depth = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        is_acquired = self._owner is getcurrent() or Lock.acquire(self, blocking, timeout)
        self._depth += is_acquired
        return is_acquired

    def release(self, *_exception: object) -> None:
        self._depth -= 1
        if not self._depth:
            Lock.release(self)

    def _is_owned(self) -> bool:
        return self._owner is getcurrent()

    __enter__, __exit__ = acquire, release


class Queue(Generic[T]):
    """The substitute for `queue.SimpleQueue`."""

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._waiters = WaitQueue()

    def put(self, item: T) -> None:
        self._items.append(item)
        self._waiters.notify()

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        if not self._waiters.wait_for(self._items.__len__, timeout if block else 0):
            raise queue.Empty
        return self._items.popleft()
