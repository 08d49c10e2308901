"""What the lab tells the `supervisor` of syncs, and what it hears. One order, one answer, at once."""

from enum import StrEnum

import msgspec


class Do(StrEnum):
    """What becomes of the syncs of a node from now on."""

    PASS = "pass"
    """The kernel does them."""
    DELAY = "delay"
    """The kernel does them, later."""
    FAIL = "fail"
    """One sync of each file fails, and what it was for is lost; the next says that all is well, as on Linux."""
    TEAR = "tear"
    """The node stands still in a sync, until its power is gone."""
    LOOK = "look"
    """As before."""
    POWER_OFF = "power-off"
    """The node has ended: what never got to its disk is taken from the files. Then as `PASS`."""


class Registration(msgspec.Struct, frozen=True):
    """Sent for each program that starts. Writes to the files below ``directories`` are tracked for power cuts."""

    node: str
    directories: tuple[str, ...] = ()


class Dropped(msgspec.Struct, frozen=True):
    """What a power cut did to the files of one node.

    ``untracked`` names the files that were left alone, each with the reason. ``problem`` says why all files were left
    alone, so that only processes were killed.
    """

    dropped_bytes: int = 0
    files: int = 0
    untracked: tuple[str, ...] = ()
    problem: str = ""


class Order(msgspec.Struct, frozen=True):
    """An order for the disk of one node."""

    node: str
    do: Do
    delay_ms: float = 0.0


class Syncs(msgspec.Struct):
    """What has become of a node's syncs since the last order that changed anything. ``error``: why the supervisor
    cannot do what it was told. ``arrived`` and ``lost``: sectors, or for a failed sync pages, after the power was gone.
    ``running``: some process of the node has not ended yet. ``dropped``: the answer to `Do.POWER_OFF`.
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
