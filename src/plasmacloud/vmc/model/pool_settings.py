"""The settings that all servers of a built-in pool share. They are stored once, so that no server can change them."""

from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.vmc.model.records import PREFIX
from plasmacloud.vmc.model.storage_records import DEFAULT_OVERCOMMIT, DEFAULT_REPLICAS, MAX_REPLICAS, PoolRecord

POOL_SETTINGS: Final = PREFIX + "pool-settings/"
MAX_OVERCOMMIT: Final = 1e9


class SharedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """A pool's settings. A setting that nobody has chosen is null, and has its default."""

    replicas: Annotated[int, msgspec.Meta(ge=1, le=MAX_REPLICAS)] | None = None
    overcommit: Annotated[float, msgspec.Meta(gt=0, le=MAX_OVERCOMMIT)] | None = None

    def applied_to(self, pool: PoolRecord) -> PoolRecord:
        """Return the pool's record with these settings."""
        return replace(
            pool, replicas=self.replicas or DEFAULT_REPLICAS, overcommit=self.overcommit or DEFAULT_OVERCOMMIT
        )


def initial_settings(own: SharedSettings, advertised: PoolRecord | None) -> SharedSettings:
    """Return what a pool's first server stores, given its own flags. A running pool of release 0.7.0 loses nothing."""
    if advertised is None:
        return own
    return SharedSettings(
        replicas=max(own.replicas or 0, advertised.replicas), overcommit=max(own.overcommit or 0, advertised.overcommit)
    )


def with_flags(stored: SharedSettings, own: SharedSettings) -> SharedSettings:
    """Return the settings after a further server has started. Its flags can only raise a default."""
    if stored.replicas is None and (own.replicas or 0) > DEFAULT_REPLICAS:
        stored = replace(stored, replicas=own.replicas)
    if stored.overcommit is None and (own.overcommit or 0) > DEFAULT_OVERCOMMIT:
        stored = replace(stored, overcommit=own.overcommit)
    return stored
