"""Finds and removes the topology's references to a VM or port. No I/O."""

import hashlib
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Txn, delete, mod_revision, put
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.state import NetworkState, trial_key
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.identity.projects import project_of, qualify

_TITLES: Final = {
    "group": "security group",
    "balancer": "load balancer",
    "floating": "floating address",
    "port": "shared address",
}
_FORGOTTEN_AT_ONCE: Final = 16


class Reference(NamedTuple):
    """A resource that names a VM or port."""

    kind: str
    name: str


def references_to(topology: Topology, member: str) -> set[Reference]:
    return {
        *(Reference("group", name) for name, it in topology.group.items() if member in it.members),
        *(Reference("balancer", name) for name, it in topology.balancer.items() if member in it.members),
        *(Reference("port", name) for name, it in topology.port.items() if member in it.members),
        *(Reference("floating", name) for name, it in topology.floating.items() if member == it.to),
    }


def describe_references(references: Iterable[Reference]) -> str:
    return ", ".join(f"the {_TITLES[kind]} {name}" for kind, name in sorted(references))


def unassigned(floating: str) -> str:
    """Return the target of a floating address that leads nowhere. The stored format requires a VM's name there."""
    return qualify(f"unassigned-{hashlib.sha256(floating.encode()).hexdigest()[:12]}", project_of(floating))


def without_members(topology: Topology, names: set[str]) -> Topology:
    """Return the topology in which no resource refers to these VMs or ports."""
    for name in names:
        topology = _without(topology, name, references_to(topology, name))
    return topology


def _without(topology: Topology, member: str, references: Collection[Reference]) -> Topology:
    for kind, name in references_to(topology, member).intersection(references):
        resource = topology.find(kind, name)
        if kind == "floating":
            resource = replace(resource, to=unassigned(name))
        else:
            resource = replace(resource, members=tuple(it for it in resource.members if it != member))
        topology = topology.with_one(kind, name, resource)
    return topology


def all_references(state: NetworkState, vm: str) -> set[Reference]:
    """Return the references to a VM in the confirmed topology and in an unconfirmed change."""
    return references_to(state.topology, vm) | references_to(state.confirmed, vm)


def forget_vacated(state: NetworkState, wanted: Topology) -> Txn:
    """Return the transaction that frees the names of deleted VMs to which the topology no longer refers."""
    names = (key.removeprefix(records.VACATED) for key in state.view if key.startswith(records.VACATED))
    used = {floating.to for floating in wanted.floating.values()}
    used.update(*(it.members for kind in (wanted.group, wanted.balancer, wanted.port) for it in kind.values()))
    free = [name for name in names if name not in used and project_of(name) not in state.trials]
    return Txn().then(*(delete(records.VACATED + name) for name in free[:_FORGOTTEN_AT_ONCE]))


def release_vm(state: NetworkState, vm: str, references: Collection[Reference]) -> Txn:
    """Return the transaction that removes these references from the confirmed topology and an unconfirmed change."""
    project = project_of(vm)
    topologies = {records.TOPOLOGY: state.confirmed}
    if project in state.trials:
        topologies[trial_key(project)] = state.topology.of_project(project)
    txn = Txn().when(*(mod_revision(key) == state.written_at(key) for key in (records.TOPOLOGY, trial_key(project))))
    for key, before in topologies.items():
        if vm not in before.port and (after := _without(before, vm, references)) != before:
            txn = txn.then(put(key, msgspec.json.encode(after), ignore_lease=key != records.TOPOLOGY))
    return txn
