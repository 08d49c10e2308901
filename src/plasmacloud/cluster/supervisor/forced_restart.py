"""Restarts a supervisor that has hung in a release on trial. Its successor adopts the roles.

Nothing is killed unless systemd confirms that it will restart the supervisor. In a terminal or a container, its death
could take the machine down.
"""

import contextlib
import os
import signal
import subprocess
from pathlib import Path
from typing import Final

from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.cluster.systemd import UNIT

_COMMAND_S: Final = 30.0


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
