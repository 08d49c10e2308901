"""Remove what the store remembers about the directories of a machine that leaves the cluster."""

from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.backup.records import ACCESS, FOLDERS, REPORTS
from plasmacloud.client import Client, Txn
from plasmacloud.client.ops import delete
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS
from plasmacloud.vmc.model.storage_records import DIRECTORIES


async def forget_directories_of(client: Client, machine: str) -> None:
    """Let a new machine of this name start with empty directories, which would otherwise count as unmounted disks."""
    identities = (delete(f"{prefix}{machine}:", prefix=True) for prefix in (DIRECTORIES, FOLDERS, KNOWN_SERVERS))
    await client.txn(Txn().then(*identities, *(delete(each + machine) for each in (REPORTS, DESTINATIONS, ACCESS))))
