"""Changes the settings of a built-in pool."""

from typing import TYPE_CHECKING, Any, Final

from plasmacloud.base.patches import patch_type, patched
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.http_api.confirmation import confirmation_required
from plasmacloud.control.cluster_level import require
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS, SharedSettings
from plasmacloud.vmc.model.storage_records import DEFAULT_REPLICAS
from plasmacloud.vmc.service.vms import Busy, NoSuchPool, read_inventory
from plasmacloud.vmc.service.vms.checks import check_pool_supports

if TYPE_CHECKING:
    from plasmacloud.client import Client

PoolPatch: Any = patch_type(SharedSettings)
_ATTEMPTS: Final = 10


async def change_pool(client: "Client", pool: str, patch: Any, *, yes: bool = False) -> SharedSettings:
    """Apply a `PoolPatch`. Fewer replicas of existing disks need ``yes``. Raises `PlasmaError`."""
    await check_pool_supports(client, pool, "replicas")
    await require(client, "pool-settings")
    for _ in range(_ATTEMPTS):
        if (stored := (await client.get(POOL_SETTINGS + pool)).first) is None:
            raise NoSuchPool(f"there is no built-in pool {pool!r}", hint="see `plasma pool list`")
        before = decode_or_none(stored, SharedSettings) or SharedSettings()
        after = patched(before, patch)
        if (left := after.replicas or DEFAULT_REPLICAS) < (before.replicas or DEFAULT_REPLICAS) and not yes:
            specs = (vm.spec for vm in (await read_inventory(client)).vms.values() if vm.spec)
            if count := sum(spec.pool == pool and not spec.replicas for spec in specs):
                raise confirmation_required(f"all but {left} of the replicas of {count} VM{'s' * (count != 1)}")
        if await swap_record(client, POOL_SETTINGS + pool, stored, after):
            return after
    raise Busy(f"the pool {pool!r} is being changed by another request", hint="try again")
