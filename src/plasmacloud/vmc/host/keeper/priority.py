"""The keeper's standing with the kernel: it must be there in time, also when the machine has too much to do."""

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
    """For this process, as far as it may; most of it is for administrators only.

    It gets a name of its own, so that nobody ends it together with all of Python; the kernel ends others first when
    memory runs out; it is not swapped out, and does not wait for its turn behind the guests.
    """
    _libc.prctl(_PR_SET_NAME, b"plasma-keeper", 0, 0, 0)
    _libc.mlockall(_MLOCK_AS_USED)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(str(_OOM_SCORE))
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)


def make_ordinary(pid: int) -> None:
    """For a child that has just begun: none of that is inherited for good."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("0")
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, 0)
