"""The adjustment by which the kernel's OOM killer prefers or spares a process. Children inherit it."""

import contextlib
from pathlib import Path
from typing import Final

PROTECTED: Final = -900
"""The adjustment for a process that all guests of a machine depend on."""


def own_oom_score() -> int:
    try:
        return int(Path("/proc/self/oom_score_adj").read_text())
    except OSError:
        return 0


def set_oom_score(pid: int, score: int) -> None:
    """Set the adjustment if that is permitted. Any user may raise it, but lowering it needs CAP_SYS_RESOURCE."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text(str(score))
