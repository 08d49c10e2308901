"""Assignment of machines to zones."""

from collections.abc import Collection

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, delete, put
from plasmacloud.cluster.members import list_machines
from plasmacloud.control.zone_records import ZONES, encode_zone
from plasmacloud.operations.health.snapshot_watcher import read_snapshot
from plasmacloud.operations.health.zones import working_machines


async def assign_zone(client: Client, zone: str, machines: Collection[str]) -> None:
    """Put all these machines into a zone at once. An empty ``zone`` removes them from theirs.

    Raises `ConfigError` for an unknown machine, in which case nothing has changed, and `ClientError`.
    """
    snapshot = await read_snapshot(client)
    joined = (machine.name for machine in await list_machines(client))
    known = {*joined, *working_machines(snapshot), *snapshot.inventory.hosts, *snapshot.inventory.zones}
    if unknown := [machine for machine in machines if machine not in known]:
        raise ConfigError(f"machine {unknown[0]!r} does not exist", hint=f"known machines: {', '.join(sorted(known))}")
    keys = sorted({ZONES + machine for machine in machines})
    await client.txn(Txn().then(*(put(key, encode_zone(zone)) if zone else delete(key) for key in keys)))
