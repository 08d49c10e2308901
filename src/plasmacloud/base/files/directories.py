"""Directory listings without file system artifacts."""

from collections.abc import Iterable


def contents(names: Iterable[str]) -> set[str]:
    """Return the directory entries without ``lost+found``, which ext file systems create on every new volume."""
    return {name for name in names if name != "lost+found"}
