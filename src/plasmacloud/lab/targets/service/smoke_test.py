"""Tries a target's file before anything is killed: start, set up, write, read, ask who leads, stop.

Each step names the section of the file that it is about.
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
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, Known
from plasmacloud.lab.engine.server_logs import last_words
from plasmacloud.lab.engine.status_poller import WaitedTooLong
from plasmacloud.lab.targets.service.connection import ServiceConnection
from plasmacloud.lab.targets.service.definition import milliseconds
from plasmacloud.lab.targets.service.processes import Orphans
from plasmacloud.lab.targets.service.setup_step import run_setup
from plasmacloud.lab.targets.service.target import ServiceTarget

T = TypeVar("T")

_SETTLE_S: Final = 5.0
_STOP_S: Final = 15.0
_PAUSE_S: Final = 0.05
_ABSENT_KEY: Final = "lab/check/nobody-wrote-this"
_VALUE: Final = "1.1.c0ffee"


class Step(msgspec.Struct, frozen=True):
    """One thing that was tried. ``section``: what in the file it is about. ``ready_s``: how long it took to get
    ready."""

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
    """Take all steps, or with ``briefly`` only those without which no scenario can begin, and tell each; returns the
    one that was bad. ``apart``: each node is on a host of its own, in a ``network`` that can be cut. Raises
    `KeyboardInterrupt` when the user has had enough."""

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
    """One start of the service. ``folder`` is empty, and not needed afterwards."""

    def __init__(self, target: ServiceTarget, folder: Path, *, apart: bool = False, network: str | None = None) -> None:
        nodes = target.definition.nodes
        self._target = target
        self._cluster = Cluster(target, nodes, folder / "data", folder / "logs", cuttable=apart, network=network)
        self._orphans = Orphans(target.context.started)
        self._timeout_s = target.op_timeout_ms / 1000
        self._key = ""  # that was written

    async def steps(self, *, briefly: bool) -> AsyncGenerator[Step, None]:
        """As they are taken, up to a bad one. Whatever happens, nothing that was started goes on."""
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
        except WaitedTooLong as error:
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
        """Who ended before it was ready, and why."""
        nodes = self._cluster.nodes.values()
        name, status = next((node.name, node.process.returncode) for node in nodes if not node.running)
        left = self._orphans.find()
        stay = f"; it left process {left[0]} behind: tell it to stay in the foreground" if left else ""
        return f"{name} ended with status {status}{self._last_words(name)}{stay}"

    def _last_words(self, name: str) -> str:
        words = last_words(self._cluster[name].process.log_path)
        return f"; the last that it printed: {words}" if words else "; it printed nothing"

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
        said = f"{' and '.join(leaders) or 'no node'} said so for {_SETTLE_S:g} s; it must be exactly one"
        yield Step("leader", len(leaders) == 1, f"{leaders[0]} leads" if len(leaders) == 1 else said)

    async def _write(self) -> AsyncIterator[Step]:
        """To any node that takes it. The first writes of a service may be slow, so there are several."""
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
                said.append(f"{name} did not: {problem}")
            if time.monotonic() >= deadline:
                yield Step("write", False, f"no node acknowledged a write: {'; '.join(said)}")
                return
            await asyncio.sleep(_PAUSE_S)

    async def _read(self) -> AsyncIterator[Step]:
        """As clients read: any node that answers will do."""
        deadline = time.monotonic() + _SETTLE_S
        while True:
            said = []
            for name in self._cluster.names:
                found, problem = await self._once(name, self._shows_it)
                if found:
                    yield await self._absent(name)
                    return
                said.append(f"{name}: {problem}")
            if time.monotonic() >= deadline:
                yield Step("read", False, "; ".join(said))
                return
            await asyncio.sleep(_PAUSE_S)

    async def _absent(self, name: str) -> Step:
        """What a node says of a key that nobody wrote."""
        answer, problem = await self._once(name, lambda node: node.read(_ABSENT_KEY, timeout=self._timeout_s))
        if answer is not None and answer[1] is None:
            return Step("read", True, f"{name} shows what was written")
        said = repr(answer[1]) if answer is not None else problem
        return Step("read", False, f"of a key that nobody wrote {name} says {said}; see absent and match")

    async def _copies(self) -> AsyncIterator[Step]:
        """What each node has itself."""
        if not self._target.reads_every_node:
            return
        section = "local" if self._target.definition.local is not None else "read"
        deadline = time.monotonic() + _SETTLE_S

        for name in self._cluster.names:
            found, problem = await self._try(name, self._has_it, deadline)
            if found is None:
                hint = "if only the leader can be read, say every_node = false in [read]"
                yield Step(section, False, f"{name} has no copy of its own: {problem}; {hint}")
                return
        yield Step(section, True, "every node has a copy of its own")

    async def _shows_it(self, node: ServiceConnection) -> bool:
        """Whether clients read what was written. Raises `AttemptFailed` if not."""
        return _is_it((await node.read(self._key, timeout=self._timeout_s))[1], node)

    async def _has_it(self, node: ServiceConnection) -> bool:
        """The same for what the node has itself."""
        return _is_it(await node.holds(self._key, timeout=self._timeout_s), node)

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
        said = f"{name} ended {time.monotonic() - began:.1f} s after SIGTERM, with status {status}"
        yield Step("clean_exit", status in clean, said + ("" if status in clean else f"; clean_exit is {list(clean)}"))
        if left := self._orphans.find():
            yield Step("start", False, f"process {left[0]} goes on in the background: it must end with its node")

    async def _once(self, name: str, call: Callable[[ServiceConnection], Awaitable[T]]) -> tuple[T | None, str]:
        """What came of it, or what was wrong."""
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
        """The same again and again, until it works, time is up, or a node has ended."""
        while True:
            result, problem = await self._once(name, call)
            if result is not None or time.monotonic() >= deadline or self._cluster.ended():
                return result, problem
            await asyncio.sleep(_PAUSE_S)


def _is_it(value: str | None, node: ServiceConnection) -> bool:
    if value != _VALUE:
        shown = f"shows {value!r}" if value else "shows nothing"
        heard = f" (its whole answer: {node.last_reply})" if node.last_reply is not None else ""
        problem = f"it {shown} in place of {_VALUE!r}{heard}"
        raise AttemptFailed(problem, Known.NOT_EXECUTED, answered=True)
    return True
