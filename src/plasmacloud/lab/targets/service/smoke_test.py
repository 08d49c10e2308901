"""Smoke-tests a target file without injecting faults: start, set up, find the leader, write, read and stop.

Each step names the section of the file that it tests.
"""

import asyncio
import itertools
import signal
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, TypeVar

import msgspec

from plasmacloud.base.process import ProcessError
from plasmacloud.base.process_tree import Orphans
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.server_logs import last_log_line
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.service.connection import ServiceConnection
from plasmacloud.lab.targets.service.definition import milliseconds
from plasmacloud.lab.targets.service.setup_step import run_setup
from plasmacloud.lab.targets.service.target import ServiceTarget

T = TypeVar("T")

_SETTLE_S: Final = 5.0
_STOP_S: Final = 15.0
_PAUSE_S: Final = 0.05
_ABSENT_KEY: Final = "lab/check/nobody-wrote-this"
_VALUE: Final = "1.1.c0ffee"


class Step(msgspec.Struct, frozen=True):
    """The result of one step. ``section`` is the tested part of the file; ``ready_s`` is a node's startup time."""

    section: str
    good: bool
    what: str
    ready_s: float = 0.0


def run_smoke_test(
    target: ServiceTarget,
    tell: Callable[[Step], None],
    *,
    briefly: bool = False,
    apart: bool = False,
    network: str | None = None,
) -> Step | None:
    """Run the steps, pass each result to ``tell``, and return the step that failed, or None.

    ``briefly`` runs only the steps that every scenario depends on. ``apart`` puts each node on its own host in a
    partitionable ``network``. Raises `KeyboardInterrupt` if the user interrupts the test.
    """

    async def work(folder: Path) -> Step | None:
        task = asyncio.current_task()
        assert task is not None
        stop_on_signals(task.cancel)
        smoke_test = SmokeTest(target, folder, apart=apart, network=network)
        async with aclosing(smoke_test.steps(briefly=briefly)) as steps:
            async for step in steps:
                tell(step)
                if not step.good:
                    return step
        return None

    with TemporaryDirectory(prefix="plasma-lab-", ignore_cleanup_errors=True) as folder:
        try:
            return asyncio.run(work(Path(folder)))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None


class SmokeTest:
    """One smoke test of a service. ``folder`` is an empty temporary directory."""

    def __init__(self, target: ServiceTarget, folder: Path, *, apart: bool = False, network: str | None = None) -> None:
        nodes = target.definition.nodes
        self._target = target
        self._cluster = Cluster(target, nodes, folder / "data", folder / "logs", cuttable=apart, network=network)
        self._orphans = Orphans(target.context.started)
        self._timeout_s = target.op_timeout_ms / 1000
        self._key = ""  # the key that was written

    async def steps(self, *, briefly: bool) -> AsyncGenerator[Step, None]:
        """Yield each step's result until one fails. All started processes are killed afterwards."""
        parts = [self._setup, self._ready, self._leader, self._write]
        parts += [] if briefly else [self._read, self._copies, self._stop]
        try:
            if self._cluster.network is not None:
                await self._cluster.network.start()
            for node in self._cluster.nodes.values():
                node.start()
            for part in parts:
                async for step in part():
                    yield step
                    if not step.good:
                        return
                if part != self._stop and self._cluster.ended():
                    yield Step("start", False, self._ended())
                    return
        finally:
            self._cluster.kill_all()
            self._orphans.end()

    async def _setup(self) -> AsyncIterator[Step]:
        if self._target.definition.setup_step is None:
            return
        try:
            step = Step("setup", True, await run_setup(self._target, self._cluster))
        except WaitTimeout as error:
            step = Step("start", False, self._ended()) if self._cluster.ended() else Step("setup", False, str(error))
        yield step

    async def _ready(self) -> AsyncIterator[Step]:
        began = time.monotonic()
        within_s = milliseconds(self._target.definition.ready.within) / 1000
        for name in self._cluster.names:
            answer, problem = await self._try(name, lambda node: node.status(timeout=1.0), began + within_s)
            if self._cluster.ended():
                yield Step("start", False, self._ended())
            elif answer is None:
                said = self._last_words(name)
                yield Step("ready", False, f"{name} was not ready within {within_s:g} s: {problem}{said}")
            else:
                took_s = time.monotonic() - began
                yield Step("ready", True, f"{name} was ready after {took_s:.1f} s", took_s)

    def _ended(self) -> str:
        """Describe which node exited prematurely, and why."""
        nodes = self._cluster.nodes.values()
        name, status = next((node.name, node.process.returncode) for node in nodes if not node.running)
        left = self._orphans.find()
        stay = f"; it left process {left[0]} behind: run the service in the foreground" if left else ""
        return f"{name} exited with status {status}{self._last_words(name)}{stay}"

    def _last_words(self, name: str) -> str:
        words = last_log_line(self._cluster[name].process.log_path)
        return f"; its last output: {words}" if words else "; it printed nothing"

    async def _leader(self) -> AsyncIterator[Step]:
        if not self._target.names_leader:
            return
        deadline = time.monotonic() + _SETTLE_S
        leaders: list[str] = []
        while len(leaders) != 1 and time.monotonic() < deadline:
            leaders = []
            for name in self._cluster.names:
                answer, _ = await self._once(name, lambda node: node.status(timeout=1.0))
                leaders += [name] if answer is not None and answer.leader else []
            await asyncio.sleep(_PAUSE_S)
        said = f"{' and '.join(leaders) or 'no node'} claimed leadership after {_SETTLE_S:g} s; exactly one node must"
        yield Step("leader", len(leaders) == 1, f"{leaders[0]} leads" if len(leaders) == 1 else said)

    async def _write(self) -> AsyncIterator[Step]:
        """Write to any node that accepts the write, with retries because a service's first writes may be slow."""
        deadline = time.monotonic() + _SETTLE_S
        attempts = itertools.count(1)
        while True:
            said: list[str] = []
            for name in self._cluster.names:
                self._key = f"lab/check/{next(attempts)}"
                done, problem = await self._once(
                    name, lambda node: node.put(self._key, _VALUE, timeout=self._timeout_s)
                )
                if done is not None:
                    refused = f"; before that {'; '.join(said)}" if said else ""
                    yield Step("write", True, f"{name} acknowledged a write{refused}")
                    return
                said.append(f"{name} failed: {problem}")
            if time.monotonic() >= deadline:
                yield Step("write", False, f"no node acknowledged a write: {'; '.join(said)}")
                return
            await asyncio.sleep(_PAUSE_S)

    async def _read(self) -> AsyncIterator[Step]:
        """Read the written key as a client does, from any node that responds."""
        async for _ in Polling(_SETTLE_S, _PAUSE_S):
            said = []
            for name in self._cluster.names:
                found, problem = await self._once(name, self._reads_value)
                if found:
                    yield await self._absent(name)
                    return
                said.append(f"{name}: {problem}")
        yield Step("read", False, "; ".join(said))

    async def _absent(self, name: str) -> Step:
        """Check that a node reports a key that was never written as absent."""
        answer, problem = await self._once(name, lambda node: node.read(_ABSENT_KEY, timeout=self._timeout_s))
        if answer is not None and answer[1] is None:
            return Step("read", True, f"{name} returned the written value")
        said = repr(answer[1]) if answer is not None else problem
        return Step("read", False, f"{name} returned {said} for a key that was never written; check absent and match")

    async def _copies(self) -> AsyncIterator[Step]:
        """Check that each node has a local copy of the written key."""
        if not self._target.reads_every_node:
            return
        section = "local" if self._target.definition.local is not None else "read"
        deadline = time.monotonic() + _SETTLE_S

        for name in self._cluster.names:
            found, problem = await self._try(name, self._holds_value, deadline)
            if found is None:
                hint = "if only the leader serves reads, set every_node = false in [read]"
                yield Step(section, False, f"{name} has no local copy: {problem}; {hint}")
                return
        yield Step(section, True, "every node has a local copy")

    async def _reads_value(self, node: ServiceConnection) -> bool:
        """Return True if a client read returns the written value; otherwise raise `AttemptFailed`."""
        return _expect_value((await node.read(self._key, timeout=self._timeout_s))[1], node)

    async def _holds_value(self, node: ServiceConnection) -> bool:
        """Return True if the node's local copy has the written value; otherwise raise `AttemptFailed`."""
        return _expect_value(await node.holds(self._key, timeout=self._timeout_s), node)

    async def _stop(self) -> AsyncIterator[Step]:
        name = self._cluster.names[-1]
        process = self._cluster[name].process
        began = time.monotonic()
        process.signal(signal.SIGTERM)
        try:
            status = await process.wait_async(_STOP_S)
        except ProcessError:
            yield Step("start", False, f"{name} ignored SIGTERM for {_STOP_S:g} s")
            return
        clean = self._target.definition.clean_exit
        said = f"{name} exited {time.monotonic() - began:.1f} s after SIGTERM, with status {status}"
        yield Step("clean_exit", status in clean, said + ("" if status in clean else f"; clean_exit is {list(clean)}"))
        if left := self._orphans.find():
            yield Step("start", False, f"process {left[0]} is still running: it must exit with its node")

    async def _once(self, name: str, call: Callable[[ServiceConnection], Awaitable[T]]) -> tuple[T | None, str]:
        """Call a node once and return (result, "") or (None, error text)."""
        connection = self._target.connect(self._cluster[name].spec)
        try:
            return await call(connection), ""
        except AttemptFailed as error:
            return None, str(error)
        finally:
            await connection.close()

    async def _try(
        self, name: str, call: Callable[[ServiceConnection], Awaitable[T]], deadline: float
    ) -> tuple[T | None, str]:
        """Retry `_once` until it succeeds, the deadline passes or a node exits."""
        while True:
            result, problem = await self._once(name, call)
            if result is not None or time.monotonic() >= deadline or self._cluster.ended():
                return result, problem
            await asyncio.sleep(_PAUSE_S)


def _expect_value(value: str | None, node: ServiceConnection) -> bool:
    if value != _VALUE:
        shown = repr(value) if value else "nothing"
        heard = f" (full reply: {node.last_reply})" if node.last_reply is not None else ""
        problem = f"the read returned {shown} instead of {_VALUE!r}{heard}"
        raise AttemptFailed(problem, AttemptOutcome.NOT_EXECUTED, answered=True)
    return True
