"""Lets a server that runs as another user reach a test's directory, as PostgreSQL must when the tests run as root."""

import stat
from pathlib import Path


def open_to_other_users(directory: Path) -> None:
    """Add the missing permissions to a test's directory and to the private directories that pytest made above it."""
    for each in (directory, *directory.parents[:3]):
        mode = stat.S_IMODE(each.stat().st_mode)
        if mode & stat.S_ISVTX:  # a shared directory such as /tmp, which is not the test's to change
            return
        each.chmod(mode | 0o055)
