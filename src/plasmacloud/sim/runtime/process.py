"""Blocking work of a simulated process, which takes a random time and can be interrupted by a crash.

A job takes effect at a single instant. A worker's job does so halfway through its duration and is reported at the end;
any other job takes effect at the end. If the process dies earlier, the job may still have happened in part. It is then
run against a disk that dies at one of its operations.
"""

import random
from collections.abc import Callable
from typing import Any

import msgspec

from plasmacloud.raft_storage.workers import Report, Work, Worker
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.disk import PowerLoss, SimDisk
from plasmacloud.sim.runtime.loop import SimLoop

_MAX_CUT_STEPS = 12
_CUT_RATE = 0.5  # most jobs have two operations, a write and its sync


class DiskOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The disk's latency per job in seconds: a minimum, and the mean of an additional random delay."""

    least_s: float = 0.0001
    mean_s: float = 0.0004


class Job:
    """A pending unit of blocking work."""

    __slots__ = ("call", "finished", "is_done", "share")

    def __init__(
        self,
        call: Callable[[], Any],
        finished: Callable[[Any, BaseException | None], None] | None = None,
        *,
        share: float = 1.0,
        is_done: bool = False,
    ) -> None:
        """Create a job that takes ``share`` of the disk latency. With ``is_done``, only its report is pending."""
        self.call = call
        self.finished = finished
        self.share = share
        self.is_done = is_done


class JobRunner:
    """Runs the blocking work that a process does outside its event loop."""

    def __init__(self, world: World, disk: SimDisk, options: DiskOptions, rng: random.Random) -> None:
        self.loop: SimLoop | None = None  # set once the loop exists
        self.factor = 1.0
        self.disk = disk
        self._world = world
        self._options = options
        self._rng = rng
        self._jobs: dict[Job, None] = {}
        self.on_begin: Callable[[float], None] | None = None  # called once, with the duration of the next job

    def submit(self, call: Callable[[], Any], finished: Callable[[Any, BaseException | None], None]) -> None:
        """Schedule a call for `SimLoop.run_in_executor`."""
        self.schedule(Job(call, finished), 0.0)

    def schedule(self, job: Job, after_s: float) -> None:
        """Schedule a job to start after ``after_s`` and to finish a random time later."""
        options = self._options
        takes_s = (options.least_s + options.mean_s * self._rng.expovariate(1.0)) * self.factor
        delay_s = after_s + takes_s * job.share
        self._jobs[job] = None
        if self.on_begin is not None:
            on_begin, self.on_begin = self.on_begin, None
            on_begin(delay_s)
        self._world.at(self._world.now_ns + round(delay_s * NS_PER_S), self.loop, self._run, job)

    def _run(self, job: Job) -> None:
        if job not in self._jobs:
            return
        del self._jobs[job]
        try:
            result = job.call()
        except PowerLoss:
            return  # the process is dead
        except Exception as error:
            if job.finished is None:
                raise
            job.finished(None, error)
            return
        if job.finished is not None:
            job.finished(result, None)

    def set_factor(self, factor: float) -> None:
        """Make the disk ``factor`` times slower than normal. If it becomes faster, pending jobs are rescheduled."""
        faster, self.factor = factor < self.factor, factor
        for job in list(self._jobs) if faster else ():
            self.schedule(job, 0.0)

    def cancel(self, job: Job) -> None:
        self._jobs.pop(job, None)

    def die(self) -> None:
        """Simulate a crash: each pending job is randomly completed, partly executed or dropped."""
        jobs, self._jobs = list(self._jobs), {}
        rng = self._rng
        rng.shuffle(jobs)
        for job in jobs:
            fate = rng.random()
            if fate < 0.3 or job.is_done:
                continue
            self.disk.cut_after(min(int(rng.expovariate(_CUT_RATE)), _MAX_CUT_STEPS) if fate < 0.8 else None)
            try:
                job.call()
            except BaseException:  # noqa: BLE001, S110 - the process is dead
                pass
        self.disk.end()


class SimWorker:
    """Implements `Worker`."""

    def __init__(self, job_runner: JobRunner, work: Work) -> None:
        self._workshop = job_runner
        self._work = work
        self._job: Job | None = None
        self._report: Report | None = None  # the pending report of the finished job
        self._woken = False  # woken while that report was pending
        self._deferred = False  # the job waits for a time set by `wake`
        self._stopped = False

    def wake(self, after_s: float = 0.0) -> None:
        if self._stopped:
            return
        if self._job is not None and self._deferred and after_s <= 0:
            self._workshop.cancel(self._job)
            self._job = None
        if self._report is not None:
            self._woken = self._woken or after_s <= 0
            return
        if self._job is not None:
            return  # the pending job will pick up the new work
        self._deferred = after_s > 0
        self._job = Job(self._piece, share=0.5)
        self._workshop.schedule(self._job, after_s)

    def _piece(self) -> None:
        """Run the work. Anything queued between now and the report is left for the next job."""
        self._job, self._deferred = None, False
        self._report = self._work()
        if self._report is not None:
            self._job = Job(self._tell, share=0.5, is_done=True)
            self._workshop.schedule(self._job, 0.0)

    def _tell(self) -> None:
        self._job = None
        report, self._report = self._report, None
        woken, self._woken = self._woken, False
        if report is not None:
            report()
        if woken:
            self.wake()

    def stop(self, timeout_s: float) -> bool:
        del timeout_s
        self._stopped = True
        if self._job is not None:
            self._workshop.cancel(self._job)
            self._tell()
        while (report := self._work()) is not None:
            report()
        return True


class SimWorkers:
    """Implements `Workers`."""

    def __init__(self, job_runner: JobRunner) -> None:
        self._workshop = job_runner

    def start(self, name: str, work: Work) -> Worker:
        del name
        return SimWorker(self._workshop, work)
