"""Turns the storage servers' log lines about finished resyncs into observations."""

import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Final

from plasmacloud.base.units import parse_size
from plasmacloud.guests.linux.data_volume import COLD_BYTES
from plasmacloud.lab.targets.vmc.linux.reference.observations import Resync

_FINISHED: Final = re.compile(r"(\S+Z) INFO +\S+: finished a replica resync (.*)\n")


class ResyncLog:
    """Attributes each resync to the latest fault. ``vms`` maps the names of the observed disks to their VMs.

    ``has_spare`` says that there are more machines than replicas, so that one machine can replace another.
    """

    def __init__(self, vms: Mapping[str, str], *, has_spare: bool = True) -> None:
        self._has_spare = has_spare
        self._vms = vms
        self._trial = 0
        self._holders: dict[str, set[str]] = {}
        self._reported: set[tuple[str, str]] = set()

    def begin_trial(self, trial: int, holders: Mapping[str, set[str]]) -> None:
        """Note, by VM, the machines that have a replica and must keep it through the coming fault."""
        self._trial, self._holders = trial, dict(holders)

    def read(self, logs: Iterable[str], machines: Mapping[str, str]) -> list[Resync]:
        """Return the resyncs that are new in these logs, oldest first. ``machines`` maps server names to machines."""
        lines = {line for log in logs for line in _FINISHED.findall(log)} - self._reported
        self._reported |= lines
        resyncs = []
        for _, text in sorted(lines):
            fields = dict(word.split("=", 1) for word in shlex.split(text))
            if (vm := self._vms.get(fields["disk"])) is None:
                continue
            machine = machines.get(fields["server"], fields["server"])
            resyncs.append(
                Resync(
                    trial=self._trial,
                    vm=vm,
                    machine=machine,
                    had_replica=machine in self._holders.get(vm, ()),
                    compared_bytes=parse_size(fields["compared"]),
                    sent_bytes=parse_size(fields["sent"]),
                    cold_bytes=COLD_BYTES,
                    took_ms=float(fields["s"]) * 1e3,
                )
            )
            # Once the disk has all its replicas again, the other machines may delete their outdated ones.
            if self._has_spare:
                self._holders[vm] = self._holders.get(vm, set()) & {machine}
        return resyncs
