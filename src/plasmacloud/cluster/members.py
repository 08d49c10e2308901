"""The list of a cluster's machines, merged from their join records and heartbeats."""

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.client import Client, RangeResult, Txn, get
from plasmacloud.cluster import records
from plasmacloud.cluster.links.model import Network, addresses_by_network
from plasmacloud.cluster.records import MachineRecord, MachineStatus
from plasmacloud.cluster.supervisor.policy import RoleState
from plasmacloud.control.zone_records import ZONES, decode_zones


class ListedMachine(msgspec.Struct, frozen=True, kw_only=True):
    """A machine with its state in words. ``status`` is its own report, or None if it is silent."""

    name: str
    address: str
    state: str
    roles: tuple[str, ...]
    status: MachineStatus | None = None
    zone: str = ""
    witness: bool = False
    second_address: str = ""
    storage_address: str = ""

    @property
    def addresses(self) -> dict[Network, str]:
        return addresses_by_network(self.address, self.second_address, self.storage_address)


async def list_machines(client: Client) -> list[ListedMachine]:
    """List the machines by name, as of one store revision. Raises `ClientError`."""
    answer = await client.txn(
        Txn().then(get(records.MACHINES, prefix=True), get(records.ALIVE, prefix=True), get(ZONES, prefix=True))
    )
    known, alive, zones = (found for found in answer.responses if isinstance(found, RangeResult))
    machines = [records.decode(kv.value, MachineRecord) for kv in known]
    return merge(machines, [records.decode(kv.value, MachineStatus) for kv in alive], decode_zones(zones))


def merge(
    machines: list[MachineRecord], alive: list[MachineStatus], zones: dict[str, str] | None = None
) -> list[ListedMachine]:
    """Merge join records and status reports. A manually configured machine has only a status."""
    known = {machine.name: machine for machine in machines}
    there = {status.name: status for status in alive}
    found = []
    for name in sorted(known.keys() | there.keys()):
        status, record = there.get(name), known.get(name)
        address = record.address if record else parse_address(status.url).host if status else ""
        roles = tuple(role.name for role in status.roles) if status else record.roles if record else ()
        found.append(
            ListedMachine(
                name=name,
                address=address,
                state=_state(status),
                roles=roles,
                status=status,
                zone=(zones or {}).get(name, ""),
                witness=record is not None and record.witness,
                second_address=record.second_address if record else "",
                storage_address=record.storage_address if record else "",
            )
        )
    return found


def _state(status: MachineStatus | None) -> str:
    if status is None:
        return "silent"
    missing = [role.name for role in status.roles if role.state != RoleState.READY]
    return f"not ready: {', '.join(missing)}" if missing else "ready" if status.roles else "starting"


async def identity_servers(client: Client) -> tuple[str, ...]:
    """Return the URLs of the cluster's running identity servers. Raises `ClientError`."""
    roles = (role for machine in await list_machines(client) if machine.status for role in machine.status.roles)
    return tuple(role.metrics.removesuffix("/metrics") for role in roles if role.name == "identity" and role.pid)
