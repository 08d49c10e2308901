"""The state file in which the supervisor publishes the state of the roles.

Readers use the file, so the supervisor needs no server and status queries do not depend on it.
"""

import contextlib
import fcntl
import os
from pathlib import Path

import msgspec

from plasmacloud.cluster.supervisor.policy import PROBLEM_TEXTS, RoleState
from plasmacloud.cluster.supervisor.releases import Release

FILE = "state.json"
OWN_LOCK = "server.lock"
"""The lock file that the running supervisor holds."""


class RoleReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one role. ``problem`` explains why it is not ready."""

    name: str
    state: RoleState
    pid: int = 0
    restarts: int = 0
    problem: str = ""
    problem_kind: str = ""
    """A `RoleProblem`. A later release may add others."""
    metrics: str = ""
    """The URL of the role's metrics page, or empty if it has none."""
    is_stable: bool = False
    """Whether the role has run for a day, so that its earlier ``restarts`` no longer indicate a problem."""

    def __post_init__(self) -> None:
        for kind, text in () if self.problem_kind else PROBLEM_TEXTS.items():  # The supervisor may be that of 0.7.0.
            if self.problem == text:
                msgspec.structs.force_setattr(self, "problem_kind", kind.value)


class MachineState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of all roles, in start order. ``supervisor`` is the PID of the reporting supervisor."""

    name: str
    supervisor: int
    roles: tuple[RoleReport, ...] = ()
    release: Release = Release()
    stopping: bool = False
    """Whether the supervisor is stopping all roles in order to exit."""
    waits_for_slow_guests: bool = False
    """Whether its host is stopping, and waits for guests to migrate or shut down."""
    program: str = ""
    """The version of the supervisor itself."""
    config: str = ""
    """The path of its configuration file."""

    @property
    def problems(self) -> list[str]:
        """The reasons why the machine is not ready; empty if it is ready."""
        return [f"{role.name}: {role.problem or role.state}" for role in self.roles if role.state != RoleState.READY]


def write_state(directory: Path, state: MachineState) -> None:
    """Replace the state file atomically. Write errors are ignored, because supervising the roles matters more."""
    new = directory / f"{FILE}.new"
    with contextlib.suppress(OSError):
        new.write_bytes(msgspec.json.format(msgspec.json.encode(state), indent=2))
        os.replace(new, directory / FILE)


def read_state(directory: Path) -> MachineState | None:
    """Return the last published state, or None if there is no readable state file."""
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=MachineState)
    except (OSError, msgspec.MsgspecError):
        return None


def running_supervisor(directory: Path) -> int:
    """Return the PID of the running supervisor, or 0 if there is none."""
    try:
        with (directory / OWN_LOCK).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return 0
    except BlockingIOError:
        state = read_state(directory)
        return 0 if state is None else state.supervisor
    return 0
