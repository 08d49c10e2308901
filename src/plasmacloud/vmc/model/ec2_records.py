"""Saves and restores what only the EC2 API knows about a VM: its tags, its key pair and the IDs of its volumes.

That API drops these records once the VM is gone. Without them, Terraform would replace the restored instance.
"""

from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from plasmacloud.client import Client, KeyValue, put
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.client.ops import Op
from plasmacloud.vmc.model.ec2_keys import prefix_of
from plasmacloud.vmc.model.origins import is_same_vm
from plasmacloud.vmc.model.records import VmSpec


class ReadPrefixes(Protocol):
    """A linearizable read of the keys below some prefixes, which a server answers from its mirror."""

    async def __call__(self, client: Client, /, *prefixes: str) -> Mapping[str, KeyValue]: ...


async def read_ec2_records(
    client: Client, spec: VmSpec, read: ReadPrefixes = read_prefixes
) -> dict[str, dict[str, Any]]:
    """Return the records of a VM and of its volumes, by their EC2 IDs."""
    prefix, uuid, records = prefix_of(spec.project), spec.uuid.encode(), {}
    for key, stored in (await read(client, prefix + "i-", prefix + "vol-")).items():
        if uuid in stored.value and (record := msgspec.json.decode(stored.value)).get("vm") == spec.uuid:
            records[key.removeprefix(prefix)] = record
    return records


async def restoring_ec2_records(client: Client, spec: VmSpec, saved: Mapping[str, Mapping[str, Any]]) -> list[Op]:
    """Return the writes that belong in the transaction which creates the VM again.

    A record that has survived is newer than the backup. It is written too, because it may be dropped at any moment.
    """
    writes: list[Op] = []
    for name, record in saved.items():
        stored = (await client.get(key := prefix_of(spec.project) + name)).first
        current = record if stored is None else msgspec.json.decode(stored.value)
        if is_same_vm(current.get("vm", ""), spec.uuid):  # A volume may have moved to another instance.
            alive = {field: value for field, value in current.items() if field not in ("ended_s", "final_starts")}
            writes.append(put(key, msgspec.json.encode(alive | {"vm": spec.uuid})))
    return writes
