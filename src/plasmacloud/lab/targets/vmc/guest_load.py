"""The workload of the VM scenarios: guests that write numbered records, observed from outside.

Each record that the lab sees becomes an operation in the history, which begins at the previous poll and ends at the
poll that saw it. ``client`` is the VM, ``revision`` the record's number, ``value`` the number of the guest's boot, and
``node`` the host that ran the VM.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.change_signal import ChangeSignal, observer_started
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.vmc.names import OTHER_TICKS
from plasmacloud.verify.history import Op, Outcome

POLL_S = 0.02


class Counted(msgspec.Struct, frozen=True):
    """The newest record of a VM. ``boot`` counts the guest's boots."""

    counter: int = 0
    boot: int = 0
    at_ns: int = 0


class GuestLoad(ABC):
    """Tracks the records that the guests write. Each subclass reads them from one kind of guest."""

    unit: str
    """The name of a record in the history, such as ``tick``."""

    def __init__(self, vms: tuple[str, ...], recorder: Recorder) -> None:
        self.newest: dict[str, Counted] = dict.fromkeys(vms, Counted())
        self.seen = dict.fromkeys(vms, 0)
        """The number of records observed for each VM."""
        self.acknowledged = 0
        self.newest_invoke_acknowledged_ns = 0
        self.trial = 0
        self._recorder = recorder
        self._changes = ChangeSignal()
        self._kept: list[tuple[str, Op]] = []
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._read())
        self._task.add_done_callback(lambda _: self._changes.notify())

    async def stop(self) -> None:
        if self._task is not None:
            await cancel_all(self._task)

    def file_ticks(self, hit: Iterable[str]) -> None:
        """Write the new records to the evidence. Only those of the VMs that were ``hit`` go into the history."""
        mine = set(hit)
        for vm, op in self._kept:
            if vm in mine:
                self._recorder.op(op)
        self._recorder.append(OTHER_TICKS, *(op for vm, op in self._kept if vm not in mine))
        self._kept.clear()

    async def wait(self, condition: Callable[[], bool], *, timeout: float) -> bool:
        """Wait until ``condition`` holds, evaluating it after every record. Returns False on timeout."""
        return await self._changes.until(lambda: observer_started(self._task) and condition(), timeout=timeout)

    def keep_disk(self, vm: str, file: Path) -> None:  # noqa: B027 - only a tiny disk fits into the evidence
        """Copy a VM's disk into the evidence. Raises `OSError`."""

    @abstractmethod
    async def _read(self) -> None:
        """Poll every `POLL_S` until cancelled, and call `_saw` for each new record."""

    def _saw(self, vm: str, host: str, record: Counted, before_ns: int) -> None:
        self.newest[vm] = record
        self.seen[vm] += 1
        self.acknowledged += 1
        self.newest_invoke_acknowledged_ns = before_ns
        op = Op(
            trial=self.trial,
            client=[*self.newest].index(vm) + 1,
            seq=record.counter,
            node=host,
            key=f"{vm} {self.unit} {record.counter}",
            value=str(record.boot),
            invoke_ns=before_ns,
            return_ns=record.at_ns,
            outcome=Outcome.OK,
            revision=record.counter,
        )
        self._kept.append((vm, op))
        self._changes.notify()
