"""Tells the references to a VM that end with it from those that the user has declared in the topology.

A declared reference is to a name, and stays when the VM is deleted. The name is then marked as *vacated*, so that no
other VM takes it by accident. An *association* is a reference that the EC2 API or a clone has added for one particular
VM. Each has an empty key, ``PREFIX/UUID/KIND/NAME``, which is written in the same transaction as the topology.
"""

import time
from collections.abc import Iterable
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import Client, Txn, delete, put
from plasmacloud.common.network_model.records import VACATED
from plasmacloud.common.network_model.references import Reference, all_references, references_to, release_vm
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.vmc.model import site_roles
from plasmacloud.vmc.model.ec2_keys import instance_id, prefix_of
from plasmacloud.vmc.model.invariant_alerts import refuse
from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.records import VmSpec

PREFIX: Final = store_keys.VMC + "associations/v1/"


def begin_associations(spec: VmSpec, existing: Iterable[Reference] = ()) -> Txn:
    """Return the transaction which says that all associations of a new or restored VM are recorded."""
    return Txn().then(*(put(_key(spec, it), b"") for it in (None, *existing)))


def record_associations(spec: VmSpec, before: Topology, after: Topology) -> Txn:
    """Return the transaction that makes the references which a change adds to a VM end with that VM."""
    old, new = references_to(before, spec.name), references_to(after, spec.name)
    return Txn().then(*(put(_key(spec, it), b"") if it in new else delete(_key(spec, it)) for it in sorted(old ^ new)))


async def end_identity(client: Client, state: NetworkState, spec: VmSpec, *, vacates: bool = True) -> Txn:
    """Return the transaction that ends a VM's associations and its replication. Raises `PlasmaError`.

    Without ``vacates``, the VM's creation is being undone, so the declared references still await their VM.
    """
    associations = await read_associations(client, state, spec)
    txn = release_vm(state, spec.name, associations)
    if vacates and all_references(state, spec.name) - associations:
        txn = txn.then(put(VACATED + spec.name, b""))
    if spec.site_link is not None and not spec.is_temporary:
        tombstone = site_roles.deleted(spec.site_link, time.time_ns())
        if violation := judge(spec.name, spec.site_link, tombstone, Grounds()):
            await refuse(client, violation)
        txn = txn.then(put(site_roles.TOMBSTONES + spec.uuid, msgspec.json.encode(tombstone)))
    return txn.then(delete(_key(spec), prefix=True))


async def read_associations(client: Client, state: NetworkState, spec: VmSpec) -> set[Reference]:
    """Return the references that end with a VM. Raises `ClientError`."""
    references = all_references(state, spec.name)
    recorded = {kv.key.decode() for kv in await client.get(_key(spec), prefix=True)} if references else set()
    if references and not spec.deleted and _key(spec) not in recorded and await _is_live_ec2_instance(client, spec):
        return {it for it in references if it.kind in ("group", "floating")}  # Up to 0.4.0, none was recorded.
    return {it for it in references if _key(spec, it) in recorded}


async def _is_live_ec2_instance(client: Client, spec: VmSpec) -> bool:
    """Return whether the EC2 API has launched a VM, and has not terminated it."""
    stored = (await client.get(prefix_of(spec.project) + instance_id(spec.uuid))).first
    fields = {} if stored is None else msgspec.json.decode(stored.value)
    return "created_s" in fields and "ended_s" not in fields


def _key(spec: VmSpec, reference: Reference | None = None) -> str:
    return f"{PREFIX}{spec.uuid}/{'/'.join(reference or ())}"
