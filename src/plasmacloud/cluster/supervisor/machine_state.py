"""What runs on a machine, as its supervisor last saw it: written to a file for whoever wants to know.

So the supervisor serves nobody, and answers about the machine do not depend on it.
"""

import contextlib
import fcntl
import os
from pathlib import Path

import msgspec

from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.cluster.supervisor.releases import Release

FILE = "state.json"
OWN_LOCK = "server.lock"
"""Held by the supervisor."""


class RoleReport(msgspec.Struct, frozen=True, kw_only=True):
    """One role. ``problem``: why it is not ready."""

    name: str
    state: RoleState
    pid: int = 0
    restarts: int = 0
    problem: str = ""
    metrics: str = ""
    """URL of what it counts; empty: it has no such page."""


class MachineState(msgspec.Struct, frozen=True, kw_only=True):
    """All of them, in the order in which they start. ``supervisor``: the PID of who says so."""

    name: str
    supervisor: int
    roles: tuple[RoleReport, ...] = ()
    release: Release = Release()

    @property
    def problems(self) -> list[str]:
        """Why the machine is not ready; nothing when it is."""
        return [f"{role.name}: {role.problem or role.state}" for role in self.roles if role.state != RoleState.READY]


def write_state(directory: Path, state: MachineState) -> None:
    """Replace the file as a whole. One that cannot be written is missed by nobody who has guests to look after."""
    new = directory / f"{FILE}.new"
    with contextlib.suppress(OSError):
        new.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=2))
        os.replace(new, directory / FILE)


def read_state(directory: Path) -> MachineState | None:
    """What was last written; None: no supervisor has run there."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=MachineState)
    except (OSError, msgspec.MsgspecError):
        return None


def running_supervisor(directory: Path) -> int:
    """Its PID; 0: none runs."""
    try:
        with (directory / OWN_LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return 0
    except BlockingIOError:
        state = read_state(directory)
        return 0 if state is None else state.supervisor
    return 0
