"""Puts a clone into the security groups of its original, and removes the references to a VM that is deleted."""

import contextlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import reported_as
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import ClientError, Txn, mod_revision, put
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.addresses import unchanged
from plasmacloud.common.network_model.changes import check_total_size
from plasmacloud.common.network_model.errors import InvalidNetwork
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.common.network_model.projects import check_size
from plasmacloud.common.network_model.rules import Direction, parse_rule
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.associations import end_identity, record_associations
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.vms.errors import Busy, VmError
from plasmacloud.vmc.service.vms.live_inventory import read_records

if TYPE_CHECKING:
    from plasmacloud.client import Client

_MAX_BATCHES: Final = 100
MAX_FOLLOWERS: Final = 100
"""The number of start dependencies that one transaction removes. A transaction has at most 128 operations."""


async def release_references(client: "Client", spec: VmSpec) -> Txn:
    """Return the transaction that ends a VM's associations and replication, and the start dependencies on it."""
    state = NetworkState(await read_records(client, network_records.TOPOLOGY, network_records.TRIAL, records.VMS))
    return _release_followers(state, spec.name, await end_identity(client, state, spec))


async def release_remaining_followers(client: "Client", deleted: VmSpec) -> None:
    """Remove the start dependencies on a deleted VM that did not fit the transaction of its deletion."""
    with contextlib.suppress(ClientError):  # The deletion has succeeded, and a dependency on a missing VM is ignored.
        for _ in range(_MAX_BATCHES):
            state = NetworkState(await read_records(client, records.VMS))
            txn = _release_followers(state, deleted.name, Txn())
            if not txn.success or state.vms.get(deleted.name, deleted).uuid != deleted.uuid:
                return
            await client.txn(txn)


def _release_followers(state: NetworkState, name: str, txn: Txn) -> Txn:
    specs = (decode_or_none(kv, VmSpec) for key, kv in state.view.items() if key.startswith(records.VMS))
    followers = [spec for spec in specs if spec is not None and name in spec.after and spec.name != name]
    for follower in followers[:MAX_FOLLOWERS]:
        key = records.VMS + follower.name
        record = rewrite(state.view[key], replace(follower, after=tuple(it for it in follower.after if it != name)))
        txn = txn.when(mod_revision(key) == state.written_at(key)).then(put(key, record))
    return txn


async def read_groups(client: "Client", spec: VmSpec) -> dict[str, SecurityGroup]:
    """Return the security groups that filter a VM's traffic. Raises `Busy` if they await confirmation."""
    if not is_on_ovn(spec.segment):
        return {}
    state = await read_state(client, network_records.TOPOLOGY, network_records.TRIAL)
    if (groups := state.topology.groups_of(spec.name)) != state.confirmed.groups_of(spec.name):
        raise _unconfirmed()
    return groups


def join_groups(state: NetworkState, spec: VmSpec, groups: Mapping[str, SecurityGroup]) -> Txn:
    """Return the transaction that restricts a new VM as the members of ``groups`` are. Raises `VmError`.

    In another project, the VM gets one new group. That lacks the rules whose peers are names in the old project.
    """
    if spec.project in state.trials:
        raise _unconfirmed()
    if not is_on_ovn(spec.segment):
        hint = f"create an OVN network with the name of the original's in the project {spec.project}"
        raise VmError(f"{spec.name} would be on a network that cannot enforce its security groups", hint=hint)
    topology = state.confirmed
    if all(project_of(name) == spec.project for name in groups):
        for name in groups:
            group = topology.find("group", name)
            members = tuple(dict.fromkeys((*group.members, spec.name)))
            topology = topology.with_one("group", name, replace(group, members=members))
    else:
        allow = _portable((rule for it in groups.values() for rule in it.allow), "from")
        allow_out = _portable((rule for it in groups.values() for rule in it.allow_out), "to")
        name = qualify(f"clone-{spec.uuid[:8]}", spec.project)
        topology = topology.with_one("group", name, SecurityGroup((spec.name,), allow, allow_out))
    with reported_as(VmError, f"{spec.name} cannot join its security groups", InvalidNetwork):
        check_total_size(topology)
        if spec.project != DEFAULT_PROJECT:
            check_size(spec.project, state.confirmed.of_project(spec.project), topology.of_project(spec.project))
    associations = record_associations(spec, state.confirmed, topology).success
    return unchanged(state).then(*associations, put(network_records.TOPOLOGY, msgspec.json.encode(topology)))


def _portable(rules: Iterable[str], direction: Direction) -> tuple[str, ...]:
    return tuple(dict.fromkeys(rule for rule in rules if not isinstance(parse_rule(rule, direction).peer, str)))


def _unconfirmed() -> Busy:
    return Busy("a network change is unconfirmed", hint="run `plasma network confirm` or `revert`")
