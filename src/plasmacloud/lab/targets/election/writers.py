"""Fenced writes at a fixed rate, which measure the outages that a client of the elected leader sees.

At every tick, regardless of the system's state, an idle client sends one new write and never retries it. Writes go to
the server that last acknowledged one. As soon as a write is refused or waits longer than a few ticks, they alternate
between all servers. An outage is therefore measured to within two ticks, and a server that hangs costs no more time
than one that refuses.
"""

import asyncio
import random
import time
from collections.abc import Mapping

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.write_load import WriteLoad
from plasmacloud.lab.targets.election.api import ServerApi
from plasmacloud.verify.history import Outcome

KEY_PREFIX = "lab."
MAX_OPS = 500_000
MIN_CLIENTS = 2
"""The number of clients that must write during a fault. They take turns, even if one could send every write."""
_SUSPICIOUS_TURNS = 5


def trial_prefix(trial: int) -> str:
    return f"{KEY_PREFIX}{trial:04d}."


class Writer:
    """One sequential client with a connection to each server."""

    def __init__(self, number: int, apis: Mapping[str, ServerApi], rng: random.Random) -> None:
        self.number = number
        self.seq = 0
        self.apis = apis
        self.rng = rng


class FencedWrites(WriteLoad):
    """The write workload: its clients and their schedule.

    ``servers`` maps names to host and port. The clients learn which server is the leader only from the responses to
    their writes.
    """

    def __init__(self, servers: Mapping[str, tuple[str, int]], recorder: Recorder, plan: ScenarioPlan) -> None:
        super().__init__(recorder)
        self.skipped_turns = 0
        self._names = list(servers)
        self._turn_s = 1 / plan.rate_per_s
        self._timeout_s = plan.op_timeout_ms / 1000
        self._free = [
            Writer(
                number,
                {name: ServerApi(host, port) for name, (host, port) in servers.items()},
                random.Random(f"{plan.seed}/{plan.scenario}/{number}"),
            )
            for number in range(plan.clients)
        ]
        self._every = list(self._free)
        self._target: str | None = None  # the server that last acknowledged a write
        self._waiting_since: dict[int, tuple[str, float]] = {}  # operations in flight at the target, by client
        self._turn = 0
        self._pace: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._pace = asyncio.create_task(self._run())
        self._adopt(self._pace)

    async def stop(self) -> None:
        """Wait for in-flight writes, then stop."""
        if self._pace is not None:
            await cancel_all(self._pace)
        await self._drain(self._timeout_s + 5.0)

    async def abort(self) -> None:
        await super().abort()
        for writer in self._every:
            for api in writer.apis.values():
                api.close()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time()
        while self.acknowledged + self.refused + self.unknown < MAX_OPS:
            await asyncio.sleep(max(0.0, due - loop.time()))
            due = max(due + self._turn_s, loop.time())
            if not self._free:
                self.skipped_turns += 1  # only if the lab falls behind, given clients >= timeout / tick
                continue
            writer = self._free.pop(max(0, len(self._free) - MIN_CLIENTS))
            self._adopt(asyncio.create_task(self._write(writer, self._next_server())))

    def _next_server(self) -> str:
        self._turn += 1
        if self._target is not None:
            waiting = (since for server, since in self._waiting_since.values() if server == self._target)
            oldest = min(waiting, default=None)
            if oldest is None or time.monotonic() - oldest < _SUSPICIOUS_TURNS * self._turn_s:
                return self._target
        return self._names[self._turn % len(self._names)]

    async def _write(self, writer: Writer, server: str) -> None:
        writer.seq += 1
        key = f"{trial_prefix(self.trial)}{writer.number:03d}.{writer.seq:06d}"
        value = f"{writer.number}.{writer.seq}.{writer.rng.getrandbits(48):012x}"
        if server == self._target:
            self._waiting_since[writer.number] = server, time.monotonic()
        with self.writing(writer.number, writer.seq, server, key, value) as write:
            try:
                write.succeed((await writer.apis[server].write(key, value, timeout=self._timeout_s)).epoch_number)
            except AttemptFailed as error:
                write.fail(error)
            finally:
                self._waiting_since.pop(writer.number, None)
                self._free.append(writer)
                self._learn(server, write.outcome)

    def _learn(self, server: str, outcome: Outcome) -> None:
        if outcome is Outcome.OK:
            self._target = server
        elif server == self._target:
            self._target = None
            self._waiting_since.clear()
