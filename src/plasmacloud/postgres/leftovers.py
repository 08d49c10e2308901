"""Cleanup of what a killed server leaves behind: ``postmaster.pid`` and a shared memory segment.

PostgreSQL refuses to start while the PID in ``postmaster.pid`` exists, and after a power cut that PID may belong to any
process.

The System V shared memory segment tells PostgreSQL whether processes of a previous run are alive. A server removes it
on shutdown and takes the old one over on startup, so only a server that is killed and never restarted leaks it: 56
bytes, until the next reboot.
"""

import ctypes
import os
from pathlib import Path

_PID_FILE = "postmaster.pid"
_IPC_RMID = 0
_KEY_LINE = 6  # of postmaster.pid: "key id", see src/include/utils/pidfile.h
_libc = ctypes.CDLL(None, use_errno=True)


def forget_foreign_pid(data_dir: Path) -> bool:
    """Remove ``postmaster.pid`` if its PID belongs to an unrelated process, and return whether it was removed.

    A server and its children are recognized by having the data directory as their working directory.
    """
    file = data_dir / _PID_FILE
    try:
        pid = int(file.read_text().splitlines()[0])
        if os.path.samefile(f"/proc/{pid}/cwd", data_dir):
            return False
        file.unlink()
    except (OSError, IndexError, ValueError):
        # No file, no such process (PostgreSQL handles that itself), or no permission to inspect it.
        return False
    return True


def forget_shared_memory(data_dir: Path) -> bool:
    """Remove the shared memory segment left by this directory's server, and return whether there was one."""
    try:
        line = (data_dir / _PID_FILE).read_text().splitlines()[_KEY_LINE]
        key, segment = map(int, line.split())
    except (OSError, IndexError, ValueError):
        return False
    if _libc.shmget(ctypes.c_int(key & 0xFFFFFFFF), ctypes.c_size_t(0), 0) != segment:
        return False  # the ID has been reused
    return bool(_libc.shmctl(segment, _IPC_RMID, None) == 0)
