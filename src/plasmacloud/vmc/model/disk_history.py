"""The history of a disk, which shows whether one replica has all acknowledged writes of another.

A history is a sequence of *marks*. Each mark names a *branch*, which is the random ID of one term of one primary, and
the last epoch of that branch in which the disk may have been written. Epochs alone prove nothing, because a store that
was restored from a backup hands out the same numbers again.

The branch `UNTRACKED` stands for all epochs up to its mark: those of earlier releases, and those that were forgotten.
"""

from typing import Final

Mark = tuple[str, int]
History = tuple[Mark, ...]

UNTRACKED: Final = ""
MAX_BRANCHES: Final = 32


def includes(history: History, mark: Mark) -> bool:
    """Return whether the history is known to have passed through the mark."""
    return any(mark[0] in (branch, UNTRACKED) and mark[1] <= epoch for branch, epoch in history)


def supersedes(history: History, mark: Mark) -> bool:
    """Return whether a replica at the mark may be overwritten. For untracked epochs, only the numbers are compared."""
    return includes(history, mark) or mark[1] <= dict(history).get(UNTRACKED, 0)


def extended(history: History, mark: Mark) -> History:
    """Return the history with a new last mark."""
    tracked = [*(each for each in history if each[0] not in (UNTRACKED, mark[0])), mark]
    forgotten = [dict(history).get(UNTRACKED, 0), *(epoch for _, epoch in tracked[:-MAX_BRANCHES])]
    return ((UNTRACKED, max(forgotten)), *tracked[-MAX_BRANCHES:])


def merged(history: History, other: History) -> History:
    """Return a history that supersedes both, and ends on the same branch as the first."""
    epochs: dict[str, int] = {}
    for branch, epoch in (*other, *history):
        epochs[branch] = max(epoch, epochs.pop(branch, 0))
    return tuple(epochs.items())


def spliced(earlier: History, latest: History) -> History:
    """Return the ``latest`` marks, preceded by what an ``earlier`` copy of the same history has before them."""
    branches = [branch for branch, _ in earlier]
    return (*earlier[: branches.index(latest[0][0])], *latest) if latest and latest[0][0] in branches else latest
