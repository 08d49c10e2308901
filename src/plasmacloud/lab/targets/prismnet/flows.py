"""Combines all guests' probes into one workload. Each echo is recorded as an operation whose node is the flow name."""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Sequence

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.waiting import Polling
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.prismnet import probe
from plasmacloud.verify.history import NO_REVISION, Op, Outcome


class Flows:
    """The traffic flows, named ``SENDER>RECEIVER``, with ``:PORT`` appended if a new rule must first allow the flow.

    ``heard_ns`` maps each flow to the send time of its newest echoed packet.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._probes: dict[str, asyncio.subprocess.Process] = {}
        self._readers: list[asyncio.Task[None]] = []
        self._clients: dict[str, int] = {}
        self.heard_ns: dict[str, int] = {}
        self.trial = self.acknowledged = self.newest_invoke_acknowledged_ns = 0

    async def start(self, machine: str, inside: Sequence[str], program: Sequence[str] = (probe.__file__,)) -> None:
        """Start a probe on a machine. ``program`` must print lines in the format of `probe`."""
        words = (*inside, sys.executable, "-I", "-S", *program)
        process = self._probes[machine] = await asyncio.create_subprocess_exec(
            *words, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        self._readers.append(asyncio.create_task(self._read(process.stdout)))

    def send(self, flows: dict[str, tuple[str, int]]) -> None:
        """Replace the flows that the probes send. ``flows`` maps each name to a destination address and port."""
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
        """Wait until ``condition`` holds. Returns False on timeout."""
        async for _ in Polling(timeout, probe.EVERY_S):
            if condition():
                return True
            for reader in filter(asyncio.Task.done, self._readers):
                reader.result()  # a bug in the lab must not look like packet loss
        return False

    async def carry(self, flows: Sequence[str], after_ns: int, *, timeout: float) -> bool:
        """Wait until each flow has echoed a packet sent after ``after_ns``. Returns False on timeout."""
        return await self.wait(lambda: all(self.heard_ns.get(flow, 0) > after_ns for flow in flows), timeout=timeout)

    async def stop(self) -> None:
        await cancel_all(*self._readers)
        for process in self._probes.values():
            if process.returncode is None:
                process.kill()
            await asyncio.wait_for(process.communicate(b"{}\n"), 10.0)
