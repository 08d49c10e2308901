"""What counts as the contents of a directory."""

from collections.abc import Iterable


def contents(names: Iterable[str]) -> set[str]:
    """Of the names in a directory those that somebody has put there.

    The root of a fresh volume has ``lost+found``: ext file systems make it, for what a repair of theirs finds.
    """
    return {name for name in names if name != "lost+found"}
