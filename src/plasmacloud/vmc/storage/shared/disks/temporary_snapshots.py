"""Snapshots that exist only while a command runs, such as the one behind a clone.

The command holds a lease, and the snapshot's name ends with its ID. If the command dies, the storage servers delete the
snapshot.
"""

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.client import LeaseNotFound
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.vmc.model.snapshots import Snapshot, decode_snapshots

if TYPE_CHECKING:
    from plasmacloud.client import Client

LEASE_S: Final = 30
_NAME: Final = re.compile(r"temporary~([0-9a-f]{1,16})")
"""Users cannot give a snapshot a name with a tilde."""


def temporary_name(lease_id: int) -> str:
    return f"temporary~{lease_id:x}"


def lease_of(name: str) -> int:
    """Return the lease of a temporary snapshot, or 0 for any other name."""
    return int(match[1], 16) if (match := _NAME.fullmatch(name)) else 0


async def delete_abandoned(client: "Client", snapshots: Iterable[Snapshot]) -> None:
    """Mark the complete temporary snapshots whose lease has ended as deleted. Raises `ClientError`."""
    for snapshot in snapshots:
        if snapshot.sizes and not snapshot.deleted and (lease_id := lease_of(snapshot.name)):
            try:
                await client.lease_time_to_live(lease_id)
            except LeaseNotFound:
                stored = await client.get(snapshot.key)
                for latest in decode_snapshots(stored):  # A conflicting write causes another pass.
                    await swap_record(client, snapshot.key, stored.first, msgspec.structs.replace(latest, deleted=True))
