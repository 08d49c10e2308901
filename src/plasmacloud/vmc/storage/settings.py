"""The settings of a storage server that an operator chooses."""

from typing import Final

import msgspec

from plasmacloud.vmc.model.storage_records import DEFAULT_OVERCOMMIT, DEFAULT_REPLICAS

DEFAULT_RESYNC_RATE: Final = 100 << 20
"""Bytes per second. This is most of a 1 Gbit/s link, and less than a hard disk's sequential rate."""


class PoolSettings(msgspec.Struct, frozen=True, kw_only=True):
    """``replicas`` and ``overcommit`` apply to the whole pool while this server holds the pool's record."""

    replicas: int = DEFAULT_REPLICAS
    overcommit: float = DEFAULT_OVERCOMMIT
    resync_rate: int = DEFAULT_RESYNC_RATE
    """The limit on the bytes per second that all resyncs of this server send together. 0 means no limit."""
