"""The cluster-wide limit on the rate of resyncs. Users write it, and the storage servers follow it at once."""

from typing import Annotated, Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.failover_settings import FAILOVER

RESYNC_RATE_KEY: Final = FAILOVER + "resync-rate"
MIN_RESYNC_RATE: Final = 1 << 20
MAX_RESYNC_RATE: Final = 1 << 40


class ResyncRate(msgspec.Struct, frozen=True):
    """What each storage server may copy. 0 means no limit, and null lets each server use its own `resync-rate`."""

    bytes_per_s: Annotated[int, msgspec.Meta(ge=0, le=MAX_RESYNC_RATE)] | None


def decode_resync_rate(stored: KeyValue | None) -> int | None:
    """Return the rate in the record of `RESYNC_RATE_KEY`. An undecodable record is ignored."""
    return rate.bytes_per_s if (rate := decode_or_none(stored, ResyncRate)) else None
