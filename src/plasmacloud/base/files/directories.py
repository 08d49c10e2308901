"""Directory listings without file system artifacts."""

from collections.abc import Iterable

from plasmacloud.base.files.identity import MARKER


def contents(names: Iterable[str]) -> set[str]:
    """Return the directory entries without the identity marker and ``lost+found``, which every new ext volume has."""
    return {name for name in names if name != "lost+found" and not name.startswith(MARKER)}
