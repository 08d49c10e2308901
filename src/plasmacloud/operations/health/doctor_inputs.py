"""Gather the inputs of `doctor_checks` from the store's records, its members and the machines."""

import time
from typing import TYPE_CHECKING, TypeVar

import msgspec

from plasmacloud.backup import gaps
from plasmacloud.backup.inventory import read_coverage, read_image_sources, read_reports, read_sources
from plasmacloud.backup.records import ACCESS, MachineAccess
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, ClientError
from plasmacloud.cluster import records as cluster_records
from plasmacloud.cluster.conditions import read_clocks
from plasmacloud.cluster.members import list_machines
from plasmacloud.control.cluster_level import read_status
from plasmacloud.operations.health.doctor_checks import DoctorInputs, Space
from plasmacloud.vmc.model.failover_settings import LEASE_KEY, failover_settings_in
from plasmacloud.vmc.model.migration_settings import HostStop, read_host_stop
from plasmacloud.vmc.model.records import SERVERS
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.store_health import store_health_if_known
from plasmacloud.vmc.service.vms import read_inventory
from plasmacloud.vmc.service.vms.reads import read_keys

if TYPE_CHECKING:
    from plasmacloud.base.tls import TlsFiles

Record = TypeVar("Record", bound=msgspec.Struct)


async def gather_inputs(client: Client, tls: "TlsFiles | None") -> DoctorInputs:
    """Gather the inputs, omitting machines that do not answer. Raises `ClientError` if the store is unreachable."""
    listed = await list_machines(client)
    machines = tuple(machine.status for machine in listed if machine.status is not None)
    members, level = await _members(client), await read_status(client)
    store = await store_health_if_known(client)
    can_report = store is None or not store.obstacle()  # Otherwise a machine's silence says nothing about it.
    clocks = await read_clocks([machine.url for machine in machines], tls)
    inventory = await read_inventory(client)
    return DoctorInputs(
        now_s=time.time(),
        machines=machines,
        silent=tuple(machine.name for machine in listed if machine.status is None and can_report),
        clocks_s={machine.name: clocks[machine.url] for machine in machines if machine.url in clocks},
        programs=members,
        level_obstacle=level.obstacle if can_report and (level.held or level.lagging) else "",
        space=await _space(client),
        pools=await _read(client, SERVERS, DiskServer),
        backups=await read_reports(client, inventory),
        backup_setup=gaps.Setup.of(await read_keys(client, *gaps.PREFIXES), machines),
        image_sources=tuple(await read_image_sources(client)),
        backup_access=await _read(client, ACCESS, MachineAccess),
        sources=await read_sources(client, tls, inventory),
        coverage=await read_coverage(client),
        shut_down=bool((await client.get(cluster_records.SHUTDOWN)).kvs),
        hosts_without_kvm=tuple(name for name, it in inventory.hosts.items() if it.record and it.record.kvm_unusable),
        inventory=inventory,
        with_second_link=tuple(machine.name for machine in listed if machine.second_address),
        lease_s=failover_settings_in({each.key.decode(): each for each in await client.get(LEASE_KEY)}).lease_s,
        stops_migrate=await read_host_stop(client) is HostStop.MIGRATE,
    )


async def _members(client: Client) -> dict[str, str]:
    """Return the release of each store member, or nothing if the store is etcd."""
    try:
        return {member.name: member.program for member in (await client.cluster_view()).members}
    except ClientError:
        return {}


async def _space(client: Client) -> dict[str, Space]:
    found = {}
    for endpoint in client.endpoints:
        try:
            status = await client.status(endpoint)
        except ClientError:
            continue
        found[endpoint] = Space(status.db_size, status.db_size_quota)
    return found


async def _read(client: Client, prefix: str, kind: type[Record]) -> tuple[Record, ...]:
    """Read all records under a prefix, skipping any that cannot be decoded."""
    found = (decode_or_none(kv, kind) for kv in await client.get(prefix, prefix=True))
    return tuple(record for record in found if record is not None)
