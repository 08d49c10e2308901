"""Run many seeds in parallel, on local CPUs or on a Dask cluster.

Runs are independent, so any ``concurrent.futures.Executor`` works. Seeds are submitted in order and only a few in
advance. A campaign can therefore stop at any time, and its results cover a contiguous range of seeds except for the
last few.
"""

import hashlib
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Executor, Future, ProcessPoolExecutor, wait
from contextlib import closing, contextmanager
from typing import Protocol, TypeVar, cast

import msgspec

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.process import die_with_parent
from plasmacloud.sim.case import Case, case_of_seed
from plasmacloud.sim.simulation import Simulation, SimulationOutcome

_AHEAD = 2  # seeds submitted per worker
_POLL_S = 0.5

Input = TypeVar("Input")
Outcome = TypeVar("Outcome")


class Totals(msgspec.Struct):
    """Accumulated results of a campaign."""

    runs: int = 0
    simulated_s: float = 0.0
    steps: int = 0
    elections: int = 0
    commits: int = 0
    answered: int = 0
    undecided: int = 0
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    digests: dict[int, str] = {}
    failures: list[SimulationOutcome] = []

    def add(self, outcome: SimulationOutcome) -> None:
        self.runs += 1
        self.simulated_s += outcome.simulated_s
        self.steps += outcome.steps
        self.elections += outcome.elections
        self.commits += outcome.commits
        self.answered += outcome.answered
        self.undecided += outcome.undecided
        self.counts.update(outcome.counts)
        self.digests[outcome.seed] = outcome.digest
        if outcome.failed:
            self.failures.append(outcome)

    @property
    def digest(self) -> str:
        """A combined trace hash of all runs, independent of the order in which they finished."""
        whole = hashlib.blake2b(digest_size=16)
        for seed in sorted(self.digests):
            whole.update(f"{seed} {self.digests[seed]}\n".encode())
        return whole.hexdigest()


class ClusterClient(Protocol):
    """The subset of the Dask client interface that a campaign uses."""

    def get_executor(self) -> Executor: ...

    def ncores(self) -> dict[str, int]: ...

    def close(self) -> None: ...


def run_case(case: Case) -> SimulationOutcome:
    return Simulation(case.options, case.faults).run()


def run_seed(seed: int) -> SimulationOutcome:
    return run_case(case_of_seed(seed))


def run_seeds(
    seeds: Iterator[int],
    executor: Executor,
    processors: int,
    *,
    on_outcome: Callable[[SimulationOutcome], bool],
    on_idle: Callable[[], bool],
) -> None:
    """Simulate a ChainFire cluster for each seed. See `run_all`."""
    run_all(run_seed, seeds, executor, processors, on_outcome=on_outcome, on_idle=on_idle)


def run_all(
    run: Callable[[Input], Outcome],
    inputs: Iterator[Input],
    executor: Executor,
    processors: int,
    *,
    on_outcome: Callable[[Outcome], bool],
    on_idle: Callable[[], bool],
) -> None:
    """Run the inputs until they are exhausted or a callback returns False.

    ``on_outcome`` receives each outcome in completion order, and ``on_idle`` is called periodically. Runs still in
    progress at the end are abandoned.
    """
    pending: list[Future[Outcome]] = []
    go_on = True
    try:
        while go_on:
            while len(pending) < _AHEAD * processors and (each := next(inputs, None)) is not None:
                pending.append(executor.submit(run, each))
            if not pending:
                return
            done, _ = wait(pending, timeout=_POLL_S, return_when=FIRST_COMPLETED)
            for future in sorted(done, key=pending.index):
                pending.remove(future)
                go_on = on_outcome(future.result()) and go_on
            go_on = on_idle() and go_on
    finally:
        for future in pending:
            future.cancel()


@contextmanager
def processors(jobs: int, dask: str) -> Iterator[tuple[Executor, int]]:
    """Yield an executor and the number of runs that it executes in parallel.

    ``dask`` is the address of a Dask scheduler, or empty to use ``jobs`` local processes. Raises `ConfigError` if Dask
    is not installed or the scheduler is unreachable.
    """
    if dask:
        with closing(_connect(dask)) as client:
            yield client.get_executor(), max(1, sum(client.ncores().values()))
        return
    # Workers must be direct children for `die_with_parent`, which rules out the fork server (Python 3.14's default).
    context = multiprocessing.get_context("fork")
    executor = ProcessPoolExecutor(jobs, context, initializer=_init_worker, initargs=(os.getpid(),))
    try:
        yield executor, jobs
    finally:
        executor.shutdown(wait=True, cancel_futures=True)


def _connect(address: str) -> ClusterClient:
    try:
        import distributed
    except ImportError as error:
        raise ConfigError(
            "--dask requires the Python package `distributed`, which is not installed",
            hint="run `pip install distributed` here and on the workers, or use --jobs to run locally",
        ) from error
    with reported_as(ConfigError, f"cannot reach the Dask scheduler at {address}", OSError, ValueError, TimeoutError):
        return cast(ClusterClient, distributed.Client(address, timeout=10))


def _init_worker(parent: int) -> None:
    """Prepare a worker process: tie its lifetime to the parent, leave Ctrl-C to the parent, and silence logging."""
    import gc
    import signal

    from plasmacloud.base.logging import silence_logging

    die_with_parent(parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    silence_logging()
    gc.freeze()
    gc.set_threshold(100_000, 50, 50)  # a run creates few reference cycles
