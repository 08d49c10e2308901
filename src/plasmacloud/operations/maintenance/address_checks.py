"""The checks that precede a change of this machine's addresses. Each raises `NotNow` or `Refused`."""

import asyncio
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.cluster import records
from plasmacloud.cluster.endpoint_list import read_endpoints
from plasmacloud.cluster.join.admission import STORE, check_unused
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import ListedMachine, list_machines
from plasmacloud.cluster.roles import CLUSTER_PORT
from plasmacloud.operations.health.risks import find_risks
from plasmacloud.operations.maintenance.machine import NotNow, Site
from plasmacloud.vmc.service.machine_loss import Kind, join_names

_CONNECT_S: Final = 5.0


async def check_change(site: Site, old: MachineConfig, new: MachineConfig, *, force: bool) -> None:
    """Check that the new addresses work, and that the cluster can do without this machine while it restarts."""
    stored = await site.client.get(records.MACHINES, prefix=True)
    known = (records.decode(kv.value, records.MachineRecord) for kv in stored)
    check_unused(list(new.addresses.values()), (each for each in known if each.name != site.name))
    restarts = (old.address, old.storage_address) != (new.address, new.storage_address)
    if restarts:
        check_no_guests(site)
    others = [each for each in await list_machines(site.client) if each.name != site.name]
    if not others:
        return
    if old.address != new.address and not any(STORE in each.roles and not each.witness for each in others):
        raise NotNow(
            f"the other machines know only {old.address} as the store's address, and would not find it again",
            hint="first give another machine the store role",
        )
    if force:
        return
    for risk in find_risks(site.cloud.current()) if restarts else ():
        if risk.machine == site.name and risk.kind in (Kind.STORE, Kind.DISKS):
            raise NotNow(f"{site.name} cannot restart now: {risk.why}", hint="to accept an interruption, add --force")
    await _check_reachable(old, new, [each for each in others if each.status is not None])


async def check_store_is_in_reach(old: MachineConfig, new: MachineConfig) -> None:
    """Check, without the store, that the machine would find another member. Otherwise it could never finish."""
    others = {parse_address(each).host for each in read_endpoints(old.endpoints_file)} - {old.address, new.address}
    if others and not any(await asyncio.gather(*(_answers(new.address, host) for host in others))):
        raise NotNow(
            f"the store has no quorum, and {join_names(sorted(others))} cannot be reached from {new.address}",
            hint="if the whole cluster has moved, give every machine's addresses with --moved OLD=NEW",
        )


def check_no_guests(site: Site) -> None:
    if vms := site.guests():
        raise NotNow(
            f"the host role of {site.name} must restart, but it runs {join_names(vms)}",
            hint=f"stop its VMs or run `plasma host drain {site.name} --keep-disks`, then repeat the command",
        )


async def _check_reachable(old: MachineConfig, new: MachineConfig, others: Sequence[ListedMachine]) -> None:
    for network, address in new.addresses.items() - old.addresses.items():
        targets = {
            each.name: each.addresses.get(network, each.address)
            for each in others
            if network in each.addresses or {"pool", "host"} & {*each.roles}
        }
        answers = await asyncio.gather(*(_answers(address, target) for target in targets.values()))
        if silent := [name for name, answered in zip(targets, answers, strict=True) if not answered]:
            raise NotNow(
                f"{join_names(silent)} cannot reach {address}",
                hint="connect all machines to that network first, or add --force",
            )


async def _answers(source: str, target: str) -> bool:
    """Return whether a machine's packets reach the local address ``source``. A refusal proves that too."""
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(target, CLUSTER_PORT, local_addr=(source, 0))
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return True
