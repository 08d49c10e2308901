"""The settings that a new cluster stores."""

from plasmacloud.client import Client, Txn, missing, put
from plasmacloud.cluster.records import AUTO_MEMBERS, MACHINES
from plasmacloud.vmc.model import migration_settings as migration
from plasmacloud.vmc.model.failover_settings import NEW_RESTART_DELAY_S, RESTART_DELAY_KEY, RestartDelay


async def adopt_if_new(client: Client, machine: str) -> None:
    """Store the settings of a cluster that ``machine`` is founding."""
    is_new = Txn().when(missing(MACHINES + machine), missing(migration.HOST_STOP_KEY))
    await client.txn(
        is_new.then(
            put(RESTART_DELAY_KEY, RestartDelay(delay_s=NEW_RESTART_DELAY_S).record),
            put(migration.HOST_STOP_KEY, migration.HostStop.MIGRATE.record),
            put(migration.AUTO_REPAIR_KEY, migration.AutoRepair.FULL.record),
            put(AUTO_MEMBERS),
        )
    )
