"""Removes the references to a deleted VM or port, so that a successor of the same name inherits nothing. No I/O."""

import hashlib

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn, mod_revision, put
from plasmacloud.common.authorization.projects import project_of, qualify
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Topology


def unassigned(floating: str) -> str:
    """Return the target of a floating address that leads nowhere. The stored format requires a VM's name there."""
    return qualify(f"unassigned-{hashlib.sha256(floating.encode()).hexdigest()[:12]}", project_of(floating))


def without_members(topology: Topology, names: set[str]) -> Topology:
    """Return the topology in which no group, load balancer or floating address refers to these VMs or ports."""

    def others(members: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(member for member in members if member not in names)

    return replace(
        topology,
        group={key: replace(it, members=others(it.members)) for key, it in topology.group.items()},
        balancer={key: replace(it, members=others(it.members)) for key, it in topology.balancer.items()},
        floating={
            key: replace(it, to=unassigned(key)) if it.to in names else it for key, it in topology.floating.items()
        },
    )


def release_vm(state: NetworkState, vm: str) -> Txn:
    """Return the transaction that removes a VM from the confirmed topology and from an unconfirmed change."""
    project = project_of(vm)
    topologies = {records.TOPOLOGY: state.confirmed}
    if project in state.trials:
        topologies[trial_key(project)] = state.topology.of_project(project)
    txn = Txn().when(*(mod_revision(key) == state.written_at(key) for key in (records.TOPOLOGY, trial_key(project))))
    for key, before in topologies.items():
        if vm not in before.port and (after := without_members(before, {vm})) != before:
            txn = txn.then(put(key, msgspec.json.encode(after), ignore_lease=key != records.TOPOLOGY))
    return txn
