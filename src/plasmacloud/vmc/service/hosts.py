"""Tag, drain, undrain and remove hosts. These functions only write records; the controller does the work."""

import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from plasmacloud.client import Txn, missing
from plasmacloud.client.ops import delete
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.common.tasks.records import new_task
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.host_health import HISTORIES
from plasmacloud.vmc.model.host_selectors import HOST_TAGS, HostTags
from plasmacloud.vmc.model.interruptions import INTERRUPTIONS
from plasmacloud.vmc.model.records import Drain
from plasmacloud.vmc.model.settings import check_tags
from plasmacloud.vmc.service.vms import VmError, no_such_host, read_inventory
from plasmacloud.vmc.tasks.goals import DrainGoal, record_request

if TYPE_CHECKING:
    from plasmacloud.client import Client


class HostInUse(VmError):
    """The host cannot be removed because it is alive or still has VMs."""


async def drain(client: "Client", host: str, *, reason: str = "", disks: bool = True) -> bool:
    """Mark a host as drained, or update the reason of its drain. Return whether it was already drained.

    With ``disks``, the disks that it serves are moved too.
    """
    inventory = await read_inventory(client)
    if host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    before = inventory.hosts[host].drain
    if before is None or reason not in ("", before.reason) or (disks and not before.disks):
        since_ns = time.time_ns() if before is None else before.since_ns
        await client.put(
            records.DRAINS + host,
            rewrite(
                (await client.get(records.DRAINS + host)).first,
                Drain(reason=reason or (before.reason if before else ""), disks=disks, since_ns=since_ns),
            ),
        )
        vms = tuple(vm.name for vm in inventory.vms.values() if vm.owner is not None and vm.owner.host == host)
        description = f"drain requested: {reason}" if reason else "drain requested"
        await record_request(client, new_task("drain", host, "host"), DrainGoal(since_ns, vms), description)
    else:
        note_change("drain", host, "host", "")
    return inventory.hosts[host].drained


async def undrain(client: "Client", host: str) -> bool:
    """Let a host accept VMs again. Return whether it was drained."""
    inventory = await read_inventory(client)
    if host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    await client.txn(Txn().then(delete(records.DRAINS + host), delete(HISTORIES + host)))
    note_change(
        "undrain", host, "host", "it accepts VMs again" if inventory.hosts[host].drained else "it was not drained"
    )
    return inventory.hosts[host].drained


async def set_tags(client: "Client", host: str, tags: Iterable[str]) -> tuple[str, ...]:
    """Replace a host's tags, and return them. Raises `ConfigError` or `NoSuchHost`."""
    record, inventory = HostTags(check_tags(tags, "host")), await read_inventory(client)
    if host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    await client.put(HOST_TAGS + host, rewrite((await client.get(HOST_TAGS + host)).first, record))
    return record.tags


async def remove(client: "Client", host: str) -> None:
    """Remove a host that has no lease and no VMs. Raises `HostInUse` or `NoSuchHost`."""
    inventory = await read_inventory(client)
    if host not in inventory.hosts:
        raise no_such_host(host, inventory.hosts)
    vms = [vm.name for vm in inventory.vms.values() if vm.owner is not None and vm.owner.host == host]
    if vms:
        hint = f"move them with `plasma host drain {host}`"
        if inventory.hosts[host].lease is None:
            hint = f"stop them, or release them with `plasma host confirm-dead {host}`"
        raise HostInUse(f"{host} still has VMs: {', '.join(vms)}", hint=hint)
    forget = [
        delete(prefix + host)
        for prefix in (records.HOSTS, records.SWITCHES, records.DRAINS, records.DEATHS, HISTORIES, HOST_TAGS)
    ]
    forget.append(delete(INTERRUPTIONS + host))
    if not (await client.txn(Txn().when(missing(records.ALIVE + host)).then(*forget))).succeeded:
        raise HostInUse(f"{host} is alive", hint="stop its `plasma host run` first")
