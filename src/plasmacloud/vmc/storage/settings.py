"""The settings of a storage server that an operator chooses."""

from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.vmc.model.storage_records import DEFAULT_OVERCOMMIT, DEFAULT_REPLICAS

DEFAULT_RESYNC_RATE: Final = 100 << 20
"""Bytes per second. This is most of a 1 Gbit/s link, and less than a hard disk's sequential rate."""
DEFAULT_SCRUB_RATE: Final = 50 << 20
DEFAULT_SCRUB_INTERVAL_S: Final = 30 * 86_400.0


class PoolSettings(msgspec.Struct, frozen=True, kw_only=True):
    """``replicas`` and ``overcommit`` apply to the whole pool while this server holds the pool's record."""

    replicas: int = DEFAULT_REPLICAS
    overcommit: float = DEFAULT_OVERCOMMIT
    resync_rate: int = DEFAULT_RESYNC_RATE
    """The limit on the bytes per second that all resyncs of this server send together. 0 means no limit."""
    scrub_rate: int = DEFAULT_SCRUB_RATE
    """The limit on the bytes per second that a scrub reads, and separately on those read for new checksums."""
    scrub_interval_s: float = DEFAULT_SCRUB_INTERVAL_S
    """The time from the end of one scrub to the start of the next. 0 turns the schedule off."""
    host_data_dir: Path | None = None
    """The data directory of the VM host on this machine, in which the server offers a Unix socket."""
