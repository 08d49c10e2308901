"""The process that applies one fault to its machine and undoes it: ``injector RUN_DIR REQUEST [ADDRESS...]``.

It needs no message to end the fault, so the fault cannot outlast a command that has died or is cut off. If this process
is killed too, the kernel releases its hold on the supervisor, which restarts killed roles. A shell resumes frozen
ones, and a partition expires in the kernel.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.process_info import none_runs, thread_states
from plasmacloud.base.process_tree import send
from plasmacloud.cluster.acceptance import partition
from plasmacloud.cluster.acceptance.messages import FaultKind, FaultOutcome, FaultRequest
from plasmacloud.cluster.supervisor.role_signals import kill_roles, stop_roles
from plasmacloud.cluster.supervisor.supervisor_locks import DOWN, hold, read_hold

_ACTIVE: Final = "fault.hold"
_OUTCOME: Final = "fault.json"
_SIGNAL_S: Final = 10.0
"""The time that a process gets to react to a signal, however short the fault."""
_RESPONSE_S: Final = 0.5
"""The time that the machine API gets to send its response, before the fault hits it too."""


class Injector:
    """Starts the process, and reads what it has left in ``run_dir``."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def is_active(self) -> bool:
        """Whether a fault or a drill is in progress on this machine."""
        is_running = self._child is not None and self._child.poll() is None
        return is_running or any(read_hold(self._run_dir, name) is not None for name in (_ACTIVE, DOWN))

    def start(self, request: FaultRequest, addresses: Sequence[str]) -> None:
        """Begin a fault. ``addresses`` are those of the other members. Raises `OSError`."""
        argv = [sys.executable, "-m", __name__, str(self._run_dir), msgspec.json.encode(request).decode(), *addresses]
        self._child = subprocess.Popen(argv, stdin=subprocess.DEVNULL, start_new_session=True)

    def outcome(self) -> FaultOutcome | None:
        """Return the proof of the latest fault that has run to its end."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((self._run_dir / _OUTCOME).read_bytes(), type=FaultOutcome)
        return None


def _remaining(pids: Collection[int], has_obeyed: Callable[[int], bool], duration_s: float) -> list[int]:
    """Wait for the fault's duration, and return the processes on which the signal has had no effect by then."""
    time.sleep(duration_s)
    deadline_s = time.monotonic() + max(0.0, _SIGNAL_S - duration_s)
    while (remaining := [pid for pid in pids if not has_obeyed(pid)]) and time.monotonic() < deadline_s:
        time.sleep(0.05)
    return remaining


def _kill(run_dir: Path, duration_s: float) -> tuple[bool, str]:
    with hold(run_dir, DOWN):
        killed = kill_roles(run_dir)
        survivors = _remaining(killed, lambda pid: set(thread_states(pid)) <= {"Z", "X"}, duration_s)
    return bool(killed) and not survivors, f"/proc: {len(survivors)} of {len(killed)} killed processes were left"


def _freeze(run_dir: Path, duration_s: float) -> tuple[bool, str]:
    pids: set[int] = set()
    with hold(run_dir, DOWN):  # Otherwise the supervisor would restart the roles as hung.
        try:
            stop_roles(run_dir, pids)
            with _resuming_at_exit(pids):
                stopped = len(pids) - len(_remaining(pids, lambda pid: none_runs(thread_states(pid)), duration_s))
        finally:
            send(signal.SIGCONT, pids)
    return 0 < stopped == len(pids), f"/proc: {stopped} of {len(pids)} processes were still stopped"


def _resuming_at_exit(pids: Collection[int]) -> subprocess.Popen[bytes]:
    """Start a shell that resumes the processes when its input is closed, which the death of this process does too."""
    argv = ["sh", "-c", 'read -r _; kill -CONT "$@"', "resume", *map(str, pids)]
    return subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)


def _partition(request: FaultRequest, addresses: Sequence[str]) -> tuple[bool, str]:
    try:
        partition.cut(addresses, request.console_ports, request.duration_s)
        time.sleep(request.duration_s)
        packets = partition.dropped_packets()
    finally:
        partition.heal()
    return packets > 0, f"nftables: {packets} packets from and to {', '.join(addresses)} were dropped"


def apply_fault(run_dir: Path, request: FaultRequest, addresses: Sequence[str]) -> FaultOutcome:
    """Apply a fault for its duration, undo it, and return its proof."""
    began_ns = time.monotonic_ns()
    try:
        match request.kind:
            case FaultKind.KILL:
                landed, evidence = _kill(run_dir, request.duration_s)
            case FaultKind.FREEZE:
                landed, evidence = _freeze(run_dir, request.duration_s)
            case FaultKind.PARTITION:
                landed, evidence = _partition(request, addresses)
        evidence += f" after {request.duration_s:g} s"
    except (ConfigError, OSError) as error:
        landed, evidence = False, str(error)
    return FaultOutcome(id=request.id, began_ns=began_ns, landed=landed, evidence=evidence)


def _main(run_dir: Path, request: FaultRequest, addresses: Sequence[str]) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), hold(run_dir, _ACTIVE, str(os.getpid())):
        time.sleep(_RESPONSE_S)
        write_durably(run_dir / _OUTCOME, msgspec.json.encode(apply_fault(run_dir, request, addresses)))


if __name__ == "__main__":
    _main(Path(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=FaultRequest), sys.argv[3:])
