"""Scheduling and memory priority for the keeper, which must react in time even on an overloaded machine."""

import contextlib
import ctypes
import os
from pathlib import Path

_PR_SET_NAME = 15
_MLOCK_AS_USED = 0x1 | 0x2 | 0x4  # MCL_CURRENT, MCL_FUTURE and MCL_ONFAULT
_NICE = -10
_OOM_SCORE = -900
_libc = ctypes.CDLL(None, use_errno=True)


def protect_this_process() -> None:
    """Protect this process as far as its privileges allow; most of this needs root.

    It gets its own name, so that killing all Python processes spares it. It also gets a low OOM score, locked memory,
    and a higher CPU priority than the guests.
    """
    _libc.prctl(_PR_SET_NAME, b"plasma-keeper", 0, 0, 0)
    _libc.mlockall(_MLOCK_AS_USED)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(str(_OOM_SCORE))
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)


def make_ordinary(pid: int) -> None:
    """Reset the OOM score and CPU priority that a new child has inherited."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("0")
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, 0)
