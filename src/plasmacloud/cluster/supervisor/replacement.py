"""Replaces a supervisor that does not switch to the release in force by itself.

A supervisor of release 0.4.0 only restarts its roles with the new interpreter, and the `plasma upgrade` that directs it
is usually of that release too. The roles are then the only new code on the machine, so the machine API finishes the
upgrade. It kills the supervisor, systemd starts the accepted release, and the new supervisor adopts the roles.

Nothing is killed unless systemd confirms that it will do this. In a terminal or a container, the supervisor's death
could take the machine down.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.cluster.supervisor.halt import Stage, read_halt
from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor
from plasmacloud.cluster.supervisor.releases import locate_accepted, release_in_force, set_previous
from plasmacloud.cluster.systemd import UNIT

MANUAL_RESTART: Final = "end `plasma server` with SIGKILL and start it again; its roles and guests keep running"
_LOOK_S: Final = 0.2
_COMMAND_S: Final = 30.0

log = get_logger("cluster")


def restart_supervisor(run_dir: Path) -> bool:
    """Kill the supervisor if systemd will restart it and leave its roles running. Return whether it was killed."""
    state = read_state(run_dir)
    pid = 0 if state is None else state.supervisor
    query = ["systemctl", "show", "--property=MainPID,ActiveState,Restart,KillMode", UNIT]
    required = {f"MainPID={pid}", "ActiveState=active", "Restart=always", "KillMode=process"}
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        unit = subprocess.run(query, capture_output=True, text=True, timeout=_COMMAND_S).stdout.split()
        if pid > 0 and required <= set(unit):
            os.kill(pid, signal.SIGKILL)
            return True
    return False


async def replace_old_supervisor(run_dir: Path) -> None:
    """Wait until this release is accepted, and then replace a supervisor of release 0.4.0.

    `plasma upgrade` keeps the machine drained until the next supervisor reports that it is healthy.
    """
    is_recorded = False
    while (state := read_state(run_dir)) is None or not state.program:
        release = release_in_force(run_dir)
        if state is not None and release.python == sys.executable and (pid := running_supervisor(run_dir)):
            if release.on_trial and not is_recorded:
                is_recorded = True
                await asyncio.to_thread(_record_previous, run_dir, pid)
            if not (release.on_trial or state.stopping) and read_halt(run_dir, pid).stage is Stage.RUNNING:
                if await asyncio.to_thread(restart_supervisor, run_dir):
                    log.info("killed the supervisor of the previous release; systemd restarts it", process=pid)
                else:
                    log.warning("the supervisor still runs the previous release", hint=MANUAL_RESTART)
                return
        await asyncio.sleep(_LOOK_S)


def _record_previous(run_dir: Path, supervisor: int) -> None:
    try:
        if (previous := locate_accepted(run_dir, supervisor)) is not None:
            set_previous(run_dir, previous)
    except OSError as error:
        log.warning("cannot record the previous release; going back will need --to", reason=str(error))
