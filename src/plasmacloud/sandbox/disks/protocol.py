"""The messages between the lab and the disk `supervisor`. Each request gets one immediate response."""

from enum import StrEnum

import msgspec


class SyncAction(StrEnum):
    """The action that the supervisor applies to a node's syncs from now on."""

    PASS = "pass"
    """Let the kernel execute syncs normally."""
    DELAY = "delay"
    """Let the kernel execute syncs after a delay."""
    FAIL = "fail"
    """Fail one sync of each file and lose its data. The next sync reports success, as it does on Linux."""
    TEAR = "tear"
    """Block the node in a sync until its power is cut."""
    ERROR = "error"
    """Fail every write and sync with EIO."""
    READ_ONLY = "read-only"
    """Fail every write and sync with EROFS. Files can still be created, renamed and removed."""
    HANG = "hang"
    """Block every write and sync until the next action."""
    FULL = "full"
    """Fail every write that needs new space with ENOSPC. The file system still reports free space."""
    LIE = "lie"
    """Acknowledge fsync and fdatasync, but let a power cut drop the data all the same."""
    LOOK = "look"
    """Only report the counters, and keep the current action."""
    POWER_OFF = "power-off"
    """Remove from the files of the exited node what never reached the disk, then continue as with `PASS`."""


class Registration(msgspec.Struct, frozen=True):
    """Sent for each program that starts. Writes to the files below ``directories`` are tracked for power cuts."""

    node: str
    directories: tuple[str, ...] = ()


class Dropped(msgspec.Struct, frozen=True):
    """What a power cut did to the files of one node.

    ``untracked`` names the files that were left alone, each with the reason. ``problem`` says why all files were left
    alone, so that only processes were killed. ``gap`` gives the cause and the remedy if data that should have been
    tracked was not. It is empty for lock files, and for data that a scenario leaves alone by design. ``rolled_back``
    names the files that lost writes.
    """

    dropped_bytes: int = 0
    files: int = 0
    untracked: tuple[str, ...] = ()
    problem: str = ""
    gap: str = ""
    rolled_back: tuple[str, ...] = ()


class SyncRequest(msgspec.Struct, frozen=True):
    """A request to the supervisor about the disk of one node.

    If ``directory`` is set, the action applies only to the files below it, except for those below ``spared``.
    `ERROR`, `READ_ONLY`, `HANG` and `FULL` need a directory.
    """

    node: str
    do: SyncAction
    delay_ms: float = 0.0
    directory: str = ""
    spared: str = ""


class Syncs(msgspec.Struct):
    """The sync counters of a node since the last request that changed its action.

    ``error`` says why the supervisor cannot apply the action. ``arrived`` and ``lost`` count sectors (pages, for a
    failed sync) after the power cut. ``running`` is true while any process of the node is alive. ``dropped`` is the
    result of `SyncAction.POWER_OFF`.
    """

    seen: int = 0
    delayed: int = 0
    failed: int = 0
    caught: bool = False
    file: str = ""
    arrived: int = 0
    lost: int = 0
    error: str = ""
    running: bool = False
    dropped: Dropped = Dropped()
