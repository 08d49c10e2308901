"""What a command asks of this machine's supervisor, for as long as that command lives.

A hold is a file with a lock. However the command ends, also with the machine's power, the kernel ends the hold: no
machine stays down after a drill, or on a release that nobody has accepted.
"""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

DOWN: Final = "down.hold"
"""No role is started."""
TRIAL: Final = "trial.hold"
"""The roles run the release that it names."""


@contextlib.contextmanager
def hold(directory: Path, name: str, text: str = "") -> Iterator[None]:
    """In force within the block. Commands take turns by a lock in the store. Raises `OSError`."""
    new = directory / f"{name}.new"
    with new.open("wb", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        file.write(os.fsencode(text))
        new.replace(directory / name)
        yield


def read_hold(directory: Path, name: str) -> str | None:
    """Its text; None: it is not in force."""
    with contextlib.suppress(OSError), (directory / name).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return os.fsdecode(file.read())
    return None
