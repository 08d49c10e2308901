"""Follows the transactions that Linux guests report as committed on their serial consoles."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from plasmacloud.guests.linux import Commit, parse_console
from plasmacloud.lab.recorder import Recorder
from plasmacloud.lab.vms import names
from plasmacloud.lab.vms.guest_load import POLL_S, Counted, GuestLoad


class Commits(GuestLoad):
    """Reads each VM's console log on every host. ``console_of`` returns that file for a host and a VM, if it exists.

    A power cut leaves these logs intact, so they show what a guest was told up to its last moment.
    """

    unit = "transaction"

    def __init__(self, vms: tuple[str, ...], console_of: Callable[[str, str], Path | None], recorder: Recorder) -> None:
        super().__init__(vms, recorder)
        self._console_of = console_of
        self._positions: dict[Path, int] = {}

    async def _read(self) -> None:
        before_ns = time.monotonic_ns()
        while True:
            now_ns = time.monotonic_ns()
            for vm in self.newest:
                found = [(commit, host) for host in names.HOSTS for commit in self._new_commits(host, vm)]
                for commit, host in sorted(found, key=lambda each: (each[0].boot, each[0].number)):
                    self._saw(vm, host, Counted(commit.number, commit.boot, now_ns), before_ns)
            before_ns = now_ns
            await asyncio.sleep(POLL_S)

    def _new_commits(self, host: str, vm: str) -> list[Commit]:
        path = self._console_of(host, vm)
        if path is None:
            return []
        position = self._positions.get(path, 0)
        with path.open("rb") as log:
            log.seek(position)
            data = log.read()
        lines = data[: data.rfind(b"\n") + 1]
        self._positions[path] = position + len(lines)
        return [record for record in parse_console(lines) if isinstance(record, Commit)]
