"""Holds: requests from a command to the local supervisor that last only as long as the command.

A hold is a locked file, so the kernel releases it however the command ends, including a power cut. A machine therefore
never stays down after a drill, or on a release that was not accepted.
"""

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

DOWN: Final = "down.hold"
"""The hold that prevents roles from starting."""
TRIAL: Final = "trial.hold"
"""The hold that makes the roles run the release named in its text."""
_READER_WAIT_S: Final = 10.0
_READER_POLL_S: Final = 0.01


def lock_exclusively(file: IO[bytes]) -> None:
    """Lock a file, or raise `BlockingIOError` if it has another owner.

    Commands take a shared lock for a moment to see whether there is an owner, so this waits for shared locks.
    """
    deadline_s = time.monotonic() + _READER_WAIT_S
    while True:
        try:
            return fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline_s:
                raise
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # Only an owner makes this fail.
        fcntl.flock(file, fcntl.LOCK_UN)
        time.sleep(_READER_POLL_S)


@contextlib.contextmanager
def hold(directory: Path, name: str, text: str = "") -> Iterator[None]:
    """Keep a hold in force within the block. Callers must serialise through the store's lock. Raises `OSError`."""
    new = directory / f"{name}.new"
    with new.open("wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        file.write(os.fsencode(text))
        new.replace(directory / name)
        yield


def read_hold(directory: Path, name: str) -> str | None:
    """Return a hold's text, or None if it is not in force."""
    with contextlib.suppress(OSError), (directory / name).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return os.fsdecode(file.read())
    return None
