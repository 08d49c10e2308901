"""Running one long command of `./dev soak` or `./dev release-check`, so that none of its processes is left behind."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_STOP_S = 60.0


def interrupt_on_signals() -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)


def run(command: Sequence[str], limit_s: float) -> bool:
    """Return whether the command succeeded within the limit. No process of its group outlives this call."""
    process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        return process.wait(limit_s) == 0
    except subprocess.TimeoutExpired:
        print(f"the command did not end within {limit_s:.0f} s", flush=True)
        return False
    finally:
        try:
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, signal.SIGINT)  # the lab stops its clusters and writes its evidence
                process.wait(_STOP_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(_STOP_S)
