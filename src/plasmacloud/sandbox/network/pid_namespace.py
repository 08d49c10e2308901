"""Running a command in its own PID namespace, so that everything it starts dies with it.

Programs such as Patroni start servers that outlive them. In a PID namespace the kernel kills all processes at once,
like a power cut, when the first process or the lab itself is killed.
"""

import os
import signal
import sys
from pathlib import Path

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.process_info import child_of, pid_namespace, processes_of
from plasmacloud.postgres.privileges import NAMESPACE
from plasmacloud.sandbox.network.namespaces import variant

_ENTER = Path(__file__).with_name("enter.py")
_DEATH_S = 10.0


def own_processes() -> tuple[str, ...]:
    """Return the wrapper that runs a command as non-root in a new PID namespace. See also `machines_problem`."""
    user = ("--user", "--map-root-user") if variant() else ()
    first = (sys.executable, "-I", "-S", str(_ENTER), "0")
    own_proc = ("sh", "-e", "-c", 'mount -t proc proc /proc; exec "$@"', "sh")
    return "unshare", *user, "--ipc", "--mount", "--pid", "--", *first, *own_proc, *NAMESPACE


async def kill_all(process: ManagedProcess) -> tuple[bool, str]:
    """Kill all processes in the command's PID namespace. Return whether that succeeded, and the proof."""
    first = child_of(process.pid)
    if first is None:
        raise ProcessError(f"{process.name} has no processes")
    namespace = pid_namespace(first)
    count = len(processes_of(namespace))
    os.kill(first, signal.SIGKILL)
    status = await process.wait_async(_DEATH_S)
    left = len(processes_of(namespace))
    text = f"waitpid: {process.name} ended with status {status}; /proc: {left} of its {count} processes are left"
    return status == -signal.SIGKILL and count > 0 and not left, text
