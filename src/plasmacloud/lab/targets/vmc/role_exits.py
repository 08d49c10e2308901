"""Finds the roles that exited although no fault killed them.

A supervisor restarts such a role at once, which would hide the crash. Its log is the only record that survives reloads
and power cuts.
"""

import re
import signal
from collections import Counter
from typing import Final, NamedTuple

from plasmacloud.sandbox.cloud.local_cloud import LocalCloud

_EVENT: Final = re.compile(
    r"^\S+ \w+ +server: (?:started|exited with status (?P<status>\d+)|was ended by (?:signal )?(?P<signal>\w+)) "
    r"role=(?P<role>\w+) (?:process=(?P<pid>\d+))?(?P<details>.*)\n",
    re.MULTILINE,
)


class RoleExit(NamedTuple):
    """The end of a process. ``node`` is ``MACHINE-ROLE``, and a role's ``pid`` is the one inside its machine."""

    node: str
    pid: int
    status: int
    words: str = ""


def read_exits(machine: str, log: str) -> list[RoleExit]:
    """Return the exits in a supervisor's log that the supervisor did not ask for."""
    pids, exits = dict[str, int](), []
    for event in _EVENT.finditer(log):
        role, name = event["role"], event["signal"]
        if event["pid"]:
            pids[role] = int(event["pid"])
        else:
            status = -int(signal.Signals.__members__.get(name, name)) if name else int(event["status"])
            exits.append(RoleExit(f"{machine}-{role}", pids.get(role, 0), status, event["details"]))
    return exits


class RoleExits:
    """Compares the exits on a cloud's machines with those that faults have announced."""

    def __init__(self, cloud: LocalCloud) -> None:
        self._cloud = cloud
        self._expected = Counter[str]()
        self._handled = Counter[str]()
        self._dead_supervisors: set[int] = set()

    def expect(self, machine: str, role: str) -> None:
        """Announce one exit of a role."""
        self._expected[f"{machine}-{role}"] += 1

    def unexpected(self) -> list[RoleExit]:
        """Return the unannounced exits since the last call, including those of supervisors on running machines."""
        unexpected, machines = [], self._cloud.machines
        for name, server in self._cloud.servers.items():
            process = server.process
            if not process.log_path.exists():
                continue
            for each in read_exits(name, process.log_path.read_text(errors="replace"))[self._handled[name] :]:
                self._handled[name] += 1
                if self._expected[each.node]:
                    self._expected[each.node] -= 1
                else:
                    unexpected.append(each)
            has_power = machines is None or machines.running(name)
            if has_power and process.returncode is not None and process.pid not in self._dead_supervisors:
                self._dead_supervisors.add(process.pid)
                unexpected.append(RoleExit(f"{name}-server", process.pid, process.returncode))
        return unexpected
