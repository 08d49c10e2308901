"""Gives a cloned or restored VM the security groups and the floating addresses of its original, and of no other."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError, reported_as
from plasmacloud.client import Txn, put
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.addresses import unchanged
from plasmacloud.common.network_model.changes import change, check_total_size
from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError
from plasmacloud.common.network_model.nics import is_on_ovn
from plasmacloud.common.network_model.projects import check_size
from plasmacloud.common.network_model.references import Reference, all_references, describe_references, unassigned
from plasmacloud.common.network_model.rules import Direction, parse_rule
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model.associations import begin_associations, record_associations
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.service.vms.errors import Busy, NameTaken, VmError

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def read_groups(client: "Client", spec: VmSpec) -> dict[str, SecurityGroup]:
    """Return the security groups that filter a VM's traffic. Raises `Busy` if they await confirmation."""
    if not is_on_ovn(spec.segment):
        return {}
    state = await read_state(client, network_records.TOPOLOGY, network_records.TRIAL)
    if (groups := state.topology.groups_of(spec.name)) != state.confirmed.groups_of(spec.name):
        raise _unconfirmed()
    return groups


async def refuse_vacated_name(client: "Client", name: str, groups: Iterable[str] = ()) -> None:
    """Raise `NameTaken` if a new VM would get references of a deleted one, other than the ``groups`` that it joins."""
    if (await client.get(network_records.VACATED + name)).first is None:
        return
    state = await read_state(client, network_records.TOPOLOGY, network_records.TRIAL)
    if left := all_references(state, name) - {Reference("group", group) for group in groups}:
        raise NameTaken(
            f"the name {name} is still in {describe_references(left)}, from a deleted VM",
            hint="choose another name, remove it there first, or use `plasma vm create --inherit-references`",
        )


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


async def create_missing_groups(client: "Client", groups: Mapping[str, SecurityGroup]) -> None:
    """Create those of a restored VM's security groups that have been deleted, without members."""

    def with_groups(topology: Topology) -> Topology:
        for name, group in groups.items():
            if name not in topology.group:
                topology = topology.with_one("group", name, replace(group, members=()))
        return topology

    if groups:
        await change(client, with_groups, trial_s=0)


async def reassociate(
    client: "Client", spec: VmSpec, reference: Reference, address: str, say: Callable[[str], None]
) -> None:
    """Give a VM its Elastic IP back. The VM must exist already, or the address could expose another of its name."""

    def associate(topology: Topology) -> Topology:
        floating = topology.floating.get(reference.name)
        if floating is None or floating.address != address:
            raise NetworkError("it has been released")
        if floating.to not in (unassigned(reference.name), spec.name):
            raise NetworkError("it is in use")
        return topology.with_one("floating", reference.name, replace(floating, to=spec.name))

    try:
        await change(client, associate, trial_s=0, also=begin_associations(spec, [reference]))
    except PlasmaError as error:  # The VM is restored all the same.
        say(f"cannot associate the Elastic IP {address} with {spec.name} again: {error}")
    else:
        say(f"{spec.name} has its Elastic IP {address} again")


def _portable(rules: Iterable[str], direction: Direction) -> tuple[str, ...]:
    return tuple(dict.fromkeys(rule for rule in rules if not isinstance(parse_rule(rule, direction).peer, str)))


def _unconfirmed() -> Busy:
    return Busy("a network change is unconfirmed", hint="run `plasma network confirm` or `revert`")
