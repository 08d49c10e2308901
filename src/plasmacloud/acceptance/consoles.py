"""Follows the guest's serial console on every host that runs it. Its commits are the acknowledged writes."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Mapping
from typing import Final

from websockets.exceptions import WebSocketException

from plasmacloud.base.tasks import cancel_all
from plasmacloud.base.tls import TlsFiles
from plasmacloud.guests.linux import Boot, Commit, parse_console
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.targets.vmc.guest_load import Counted, GuestLoad
from plasmacloud.lab.targets.vmc.linux.observations import BOOTS, BootSeen
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation
from plasmacloud.vmc.service.host_connection import connect_to_host

_POLL_S: Final = 0.05
_RECONNECT_S: Final = 0.25


class RemoteCommits(GuestLoad):
    """The commits of one VM. ``wanted`` returns the hosts, among `places`, on which it may be running."""

    unit = "transaction"

    def __init__(
        self, vm: str, recorder: Recorder, tls: TlsFiles | None, wanted: Callable[[], Collection[str]]
    ) -> None:
        super().__init__((vm,), recorder)
        self.places: Mapping[str, VmLocation] = {}
        self.longest_gap_ns = self.gap_ended_ns = 0
        """The longest time without a commit since the caller last reset it, and the end of that time."""
        self._vm, self._tls, self._wanted = vm, tls, wanted
        self._boots: list[BootSeen] = []
        self._last_commit_ns: dict[int, int] = {}
        self._known: set[tuple[str, Boot | Commit]] = set()
        self._positions: dict[str, int] = {}
        self._readers: dict[str, asyncio.Task[None]] = {}
        (recorder.directory / LOGS).mkdir(exist_ok=True)

    def take(self, host: str, lines: bytes, now_ns: int) -> None:
        """Record the boots and commits in console output. Output that is read twice counts once."""
        for record in parse_console(lines):
            if (host, record) in self._known:
                continue
            self._known.add((host, record))
            if isinstance(record, Commit):
                self._take_commit(host, record, now_ns)
                continue
            self._boots.append(BootSeen(self.trial, self._vm, len(self._boots) + 1, record))
            self._recorder.append(BOOTS, self._boots[-1])

    def _take_commit(self, host: str, commit: Commit, now_ns: int) -> None:
        """Record a commit. A frozen host delivers its last lines late, which must not look like a second writer.

        A commit that the next boot has found on the disk was made before that boot, so it is dated back. Any other
        late commit keeps its time, and fails the checks.
        """
        ordinal = next((it.ordinal for it in reversed(self._boots) if it.reported.number == commit.boot), commit.boot)
        previous_ns = self._last_commit_ns.get(ordinal, now_ns)  # A transaction begins after the previous one.
        if ordinal < len(self._boots) and commit.number <= self._boots[ordinal].reported.last_commit:
            now_ns = previous_ns
        self._last_commit_ns[ordinal], newest = now_ns, self.newest[self._vm]
        self._saw(self._vm, host, Counted(commit.number, ordinal, now_ns), previous_ns)
        if ordinal < newest.boot:
            self.newest[self._vm] = newest
        elif now_ns - newest.at_ns > self.longest_gap_ns:
            self.longest_gap_ns, self.gap_ended_ns = now_ns - newest.at_ns, now_ns

    async def reread(self, host: str) -> None:
        """Read the log of a host that has returned from its beginning, because a power cut may have shortened it."""
        if host in self._readers:
            await cancel_all(self._readers[host])
            self._positions.pop(host, None)
            self._readers[host] = asyncio.create_task(self._read_host(host))

    async def _read(self) -> None:
        try:
            while True:
                for host in self._wanted():
                    reader = self._readers.get(host)
                    if host in self.places and (reader is None or (reader.done() and not reader.cancelled())):
                        if reader is not None:
                            reader.result()
                        self._readers[host] = asyncio.create_task(self._read_host(host))
                await asyncio.sleep(_POLL_S)
        finally:
            await cancel_all(*self._readers.values())

    async def _read_host(self, host: str) -> None:
        """Read until the guest has left the host, or the connection breaks."""
        path, rest = f"/v1/vms/{self._vm}/console?from={self._positions.get(host, 0)}", b""
        with contextlib.suppress(NoConsole, WebSocketException):
            async with await connect_to_host(self.places[host], path, self._tls) as console:
                assert console.response is not None
                self._positions[host] = int(console.response.headers["console-position"])
                with (self._recorder.directory / LOGS / f"console-{host}.txt").open("ab") as log:
                    async for data in console:
                        assert isinstance(data, bytes)
                        lines, newline, rest = (rest + data).rpartition(b"\n")
                        self._positions[host] += log.write(lines + newline)
                        self.take(host, lines + newline, time.monotonic_ns())
                self._positions[host] += len(rest)  # A migrated guest has finished this line on another host.
        await asyncio.sleep(_RECONNECT_S)
