"""The settings of a storage server that an operator chooses."""

import os
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.vmc.model.drives import check_class

DEFAULT_RESYNC_RATE: Final = 100 << 20
"""Bytes per second. This is most of a 1 Gbit/s link, and less than a hard disk's sequential rate."""
AUTOMATIC_RATE: Final = -1
"""The resync rate that follows the speed of the server's link."""
DEFAULT_SCRUB_RATE: Final = 50 << 20
DEFAULT_SCRUB_INTERVAL_S: Final = 30 * 86_400.0
LOOK_S: Final = 2.0
"""How often background tasks look for work, and retry failed work."""
LEASE_S: Final = 3
_MAX_WORKERS: Final = 64


def parse_workers(text: str) -> int:
    """Parse a number of worker processes. ``auto`` leaves half of the cores to the guests. Raises `ConfigError`."""
    if text == "auto":
        return min(_MAX_WORKERS, max(1, len(os.sched_getaffinity(0)) // 2))
    if not text.isdecimal() or int(text) > _MAX_WORKERS:
        raise ConfigError(f"{text!r} is not a number of workers", hint=f"use auto, or 0 to {_MAX_WORKERS}")
    return int(text)


class DriveSetting(msgspec.Struct, frozen=True):
    drive_class: str
    path: Path


def parse_drive(text: str) -> DriveSetting:
    """Parse ``CLASS:DIRECTORY``. Raises `ConfigError`."""
    drive_class, _, path = text.partition(":")
    if not os.path.isabs(path) or not check_class(drive_class):
        raise ConfigError(f"{text!r} is not a class and an absolute path", hint="write it like hdd:/mnt/hdd1")
    return DriveSetting(drive_class, Path(os.path.normpath(path)))


class PoolSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A storage server's settings. ``replicas`` and ``overcommit`` are only the initial `SharedSettings`."""

    replicas: int | None = None
    overcommit: float | None = None
    drives: tuple[DriveSetting, ...] = ()
    resync_rate: int = DEFAULT_RESYNC_RATE
    """The limit on the bytes per second that all resyncs of this server send together. 0 means no limit."""
    scrub_rate: int = DEFAULT_SCRUB_RATE
    """The limit on the bytes per second that a scrub reads, and separately on those read for new checksums."""
    scrub_interval_s: float = DEFAULT_SCRUB_INTERVAL_S
    """The time from the end of one scrub to the start of the next. 0 turns the schedule off."""
    host_data_dir: Path | None = None
    """The data directory of the VM host on this machine, in which the server offers a Unix socket."""
