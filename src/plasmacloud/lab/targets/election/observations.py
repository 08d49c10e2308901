"""Continuously polls each election server's status to see which one claims leadership, and in which epoch."""

import asyncio
import time
from collections.abc import Mapping

from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.status_poller import Poller
from plasmacloud.lab.targets.election.api import ServerApi, Status
from plasmacloud.lab.targets.election.servers import ElectionServer
from plasmacloud.verify.observations import StatusSample

INTERVAL_S = 0.02
_UNTIMED_INTERVAL_S = 0.06
_TIMEOUT_S = 0.5
_UNTIMED_TIMEOUT_S = 4.0
_KEEP_NS = 200_000_000


class StatusWatcher(Poller):
    """Polls each running server in its own task. ``latest`` holds each server's newest response.

    Every response that differs from the previous one is recorded; unchanged responses are recorded every 200 ms.
    """

    def __init__(self, servers: Mapping[str, ElectionServer], recorder: Recorder, *, untimed: bool = False) -> None:
        super().__init__()
        self._servers = servers
        self._interval_s = _UNTIMED_INTERVAL_S if untimed else INTERVAL_S
        self._timeout_s = _UNTIMED_TIMEOUT_S if untimed else _TIMEOUT_S
        self._recorder = recorder
        self._numbers = {server.name: server.number for server in servers.values()}
        self.latest: dict[str, tuple[int, Status]] = {}  # request time (ns) and response

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._watch(server)) for server in self._servers.values()]

    def leaders(self) -> list[Status]:
        """Return the statuses of the running servers that currently claim leadership."""
        running = [status for name, (_, status) in self.latest.items() if self._servers[name].running]
        return [status for status in running if status.leads]

    def describe(self) -> str:
        """Return a one-line summary of every server's latest status."""
        said = {name: f"{s.role}, leader {s.leader_id or 'unknown'}" for name, (_, s) in self.latest.items()}
        return "; ".join(
            f"{name}: {said.get(name, 'no response') if server.running else 'not running'}"
            for name, server in self._servers.items()
        )

    async def _watch(self, server: ElectionServer) -> None:
        api = ServerApi(server.host, server.port)
        kept: StatusSample | None = None
        try:
            while True:
                if server.running:
                    sample = await self._ask(api, server)
                    if kept is None or _differs(kept, sample) or sample.at_ns - kept.at_ns >= _KEEP_NS:
                        self._recorder.status(sample)
                        kept = sample
                else:
                    self.latest.pop(server.name, None)
                self._changes.notify()
                await asyncio.sleep(self._interval_s)
        finally:
            api.close()

    async def _ask(self, api: ServerApi, server: ElectionServer) -> StatusSample:
        sent_ns, session = time.monotonic_ns(), server.session
        try:
            status = await api.status(timeout=self._timeout_s)
        except AttemptFailed as error:
            self.latest.pop(server.name, None)
            return StatusSample(sent_ns, time.monotonic_ns(), server.name, session, error=str(error))
        self.latest[server.name] = sent_ns, status
        leader = server.number if status.leads else self._numbers.get(status.leader_id, 0)
        return StatusSample(
            sent_ns,
            time.monotonic_ns(),
            server.name,
            session,
            member=server.number,
            leader=leader,
            term=status.epoch_number or 0,
        )


def _differs(old: StatusSample, new: StatusSample) -> bool:
    return (old.incarnation, old.leader, old.term, old.answered) != (
        new.incarnation,
        new.leader,
        new.term,
        new.answered,
    )
