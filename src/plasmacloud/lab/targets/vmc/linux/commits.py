"""Follows the transactions that Linux guests report as committed on their serial consoles."""

import asyncio
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from plasmacloud.guests.linux import Boot, Commit, parse_console
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.guest_load import POLL_S, Counted, GuestLoad
from plasmacloud.lab.targets.vmc.linux.observations import BOOTS, BootSeen


class Commits(GuestLoad):
    """Reads each VM's console log on every host. ``console_of`` returns that file for a host and a VM, if it exists.

    A power cut leaves these logs intact, so they show every commit that a guest saw acknowledged.
    """

    unit = "transaction"

    def __init__(
        self,
        vms: tuple[str, ...],
        console_of: Callable[[str, str], Path | None],
        recorder: Recorder,
        poll_s: float = POLL_S,
    ) -> None:
        super().__init__(vms, recorder)
        self._console_of = console_of
        self._poll_s = poll_s
        self._positions: dict[Path, int] = {}
        self._boots: dict[str, list[BootSeen]] = {vm: [] for vm in vms}

    async def _read(self) -> None:
        before_ns = time.monotonic_ns()
        while True:
            now_ns = time.monotonic_ns()
            for vm in self.newest:
                for boot, number, host in sorted(self._new_commits(vm)):
                    self._saw(vm, host, Counted(number, boot, now_ns), before_ns)
            before_ns = now_ns
            await asyncio.sleep(self._poll_s)

    def _new_commits(self, vm: str) -> Iterator[tuple[int, int, str]]:
        """Yield the boot's ordinal, the transaction's number and the host of each new commit. Record each new boot."""
        boots = self._boots[vm]
        for host in names.HOSTS:
            for record in self._new_records(host, vm):
                if isinstance(record, Boot):
                    boots.append(BootSeen(self.trial, vm, len(boots) + 1, record))
                    self._recorder.append(BOOTS, boots[-1])
                else:
                    ordinals = (boot.ordinal for boot in reversed(boots) if boot.reported.number == record.boot)
                    yield next(ordinals, record.boot), record.number, host

    def _new_records(self, host: str, vm: str) -> list[Boot | Commit]:
        path = self._console_of(host, vm)
        if path is None:
            return []
        position = self._positions.get(path, 0)
        position = position if position <= path.stat().st_size else 0  # A restored VM has a new log of the same name.
        with path.open("rb") as log:
            log.seek(position)
            data = log.read()
        lines = data[: data.rfind(b"\n") + 1]
        self._positions[path] = position + len(lines)
        return parse_console(lines)
