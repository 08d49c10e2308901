"""The probes of all guests as one load: each echo is an operation in the history, whose node is its flow."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Sequence

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.prismnet import probe
from plasmacloud.verify.history import NO_REVISION, Op, Outcome


class Flows:
    """A flow is called ``SENDER>RECEIVER``, with ``:PORT`` if a rule has yet to allow it. ``heard_ns``: by flow, when
    the newest packet was sent that came back."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._probes: dict[str, asyncio.subprocess.Process] = {}
        self._readers: list[asyncio.Task[None]] = []
        self._clients: dict[str, int] = {}
        self.heard_ns: dict[str, int] = {}
        self.trial = self.acknowledged = self.newest_invoke_acknowledged_ns = 0

    async def start(self, machine: str, inside: Sequence[str], program: Sequence[str] = (probe.__file__,)) -> None:
        """``program``: prints lines as `probe` does."""
        words = (*inside, sys.executable, "-I", "-S", *program)
        process = self._probes[machine] = await asyncio.create_subprocess_exec(
            *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        self._readers.append(asyncio.create_task(self._read(process.stdout)))

    def send(self, flows: dict[str, tuple[str, int]]) -> None:
        """From now on these, each to its address and port."""
        for machine, process in self._probes.items():
            assert process.stdin is not None
            own = {name: to for name, to in flows.items() if name.startswith(f"{machine}>")}
            process.stdin.write(msgspec.json.encode(own) + b"\n")

    async def _read(self, lines: asyncio.StreamReader) -> None:
        async for line in lines:
            flow, sent, received = line.decode().split()
            self.heard_ns[flow] = self.newest_invoke_acknowledged_ns = int(sent)
            self.acknowledged += 1
            client = self._clients.setdefault(flow, len(self._clients))
            self._recorder.op(
                Op(
                    self.trial,
                    client,
                    self.acknowledged,
                    flow,
                    str(self.acknowledged),
                    "",
                    int(sent),
                    int(received),
                    Outcome.OK,
                    NO_REVISION,
                )
            )

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Returns whether it held in time."""
        deadline_s = time.monotonic() + timeout
        while not condition():
            for reader in filter(asyncio.Task.done, self._readers):
                reader.result()  # a defect of the lab must not look like silence
            if time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(probe.EVERY_S)
        return True

    async def carry(self, flows: Sequence[str], after_ns: int, *, timeout: float) -> bool:
        """Wait until each has carried a packet that was sent after that time."""
        return await self.wait(lambda: all(self.heard_ns.get(flow, 0) > after_ns for flow in flows), timeout=timeout)

    async def stop(self) -> None:
        """All probes."""
        await cancel_all(*self._readers)
        for process in self._probes.values():
            if process.returncode is None:
                process.kill()
            await asyncio.wait_for(process.communicate(b"{}\n"), 10.0)
