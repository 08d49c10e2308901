"""Stops or kills all processes of a machine's roles, for drills and acceptance tests."""

import os
import signal
from pathlib import Path
from typing import Final

from plasmacloud.base.process_tree import family, relations, send
from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor

_ROUNDS: Final = 5


def stop_roles(run_dir: Path, stopped: set[int]) -> None:
    """Send SIGSTOP to the roles and their descendants, except for the caller.

    Each PID is first added to ``stopped``, so that an interrupted caller can still resume or kill it.
    """
    state = read_state(run_dir) if running_supervisor(run_dir) else None
    roles = [role.pid for role in state.roles if role.pid] if state is not None else []
    for _ in range(_ROUNDS):  # A process may start a child just before it stops.
        processes = relations()
        running = {pid for role in roles for pid in family(role, processes)} - stopped - {os.getpid()}
        if not running:
            return
        stopped |= running
        send(signal.SIGSTOP, sorted(running))


def kill_roles(run_dir: Path) -> tuple[int, ...]:
    """Kill all role processes. They are stopped first, so that none can see another die and report it."""
    pids: set[int] = set()
    try:
        stop_roles(run_dir, pids)
    finally:
        send(signal.SIGKILL, pids)
    return tuple(sorted(pids))
