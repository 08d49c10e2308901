"""Security groups and their members."""

from collections.abc import Collection, Sequence
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.group_rules import GroupReference, find_group, permissions_of
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document
from plasmacloud.vmc.ec2.records import Record, derived_id, slug
from plasmacloud.vmc.ec2.subnets import check_vpc
from plasmacloud.vmc.ec2.tags import Tagged, tag_set

_FILTERS: Final = filter_paths("""
    group-id group-name vpc-id owner-id description=groupDescription
    ip-permission.group-id=ipPermissions.groups.groupId egress.ip-permission.group-id=ipPermissionsEgress.groups.groupId
""")
_RECORDS_AT_ONCE: Final = 100


class DescribeSecurityGroups(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeSecurityGroups."""

    group_id: tuple[str, ...] = ()
    group_name: tuple[str, ...] = ()


class CreateSecurityGroup(Tagged, frozen=True, kw_only=True):
    """The parameters of CreateSecurityGroup."""

    group_name: Annotated[str, Meta(min_length=1, max_length=255)]
    group_description: Annotated[str, Meta(max_length=255)]
    vpc_id: str = ""


def groups_named(call: Call, network: str, ids: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return the full names of the groups for an instance on this network. Raises `Ec2Error`."""
    references = [*(GroupReference(group_id=it) for it in ids), *(GroupReference(group_name=it) for it in names)]
    groups = [find_group(call, reference) for reference in references]
    described = call.view.network.topology.network.get(network)
    if groups and (described is None or described.backend != "ovn"):
        raise Ec2Error("InvalidParameterCombination", "security groups need a subnet on OVN, where they are enforced")
    return list(dict.fromkeys(groups))


def with_member(topology: Topology, vm: str, groups: Collection[str]) -> Topology:
    """Return the topology in which a VM is a member of exactly these groups."""
    for name in groups:
        topology.find("group", name)
    for name, group in topology.group.items():
        if (vm in group.members) != (name in groups):
            members = (*group.members, vm) if name in groups else tuple(it for it in group.members if it != vm)
            topology = topology.with_one("group", name, replace(group, members=members))
    return topology


async def describe_security_groups(call: Call, asked: DescribeSecurityGroups) -> Document:
    documents = {
        group_id: {
            "groupId": group_id,
            "groupName": call.view.group_name(name),
            "groupDescription": call.view.record(group_id).description,
            "ownerId": call.project,
            "vpcId": call.view.vpc_id,
            "ipPermissions": permissions_of(call, name, "from"),
            "ipPermissionsEgress": permissions_of(call, name, "to"),
            "tagSet": tag_set(call.view.record(group_id).tags),
        }
        for group_id, name in call.view.groups.items()
    }
    named = [call.view.id_of("group", find_group(call, GroupReference(group_name=name))) for name in asked.group_name]
    page, token = select(asked, "security-group", documents, [*asked.group_id, *named], _FILTERS)
    return {"securityGroupInfo": page, "nextToken": token}


async def create_security_group(call: Call, asked: CreateSecurityGroup) -> Document:
    check_vpc(call, asked.vpc_id or call.view.vpc_id)
    record = Record(tags=asked.tags_for("security-group"), name=asked.group_name, description=asked.group_description)
    name = call.qualify(asked.group_name)
    if slug(asked.group_name, 32) != asked.group_name or name in call.view.network.topology.network:
        # The ending is derived, not random, so that concurrent requests for one name conflict.
        name = call.qualify(derived_id(slug(asked.group_name, 14) or "group", asked.group_name))
    call.authorize(name)
    taken = asked.group_name in map(call.view.group_name, call.view.groups.values())

    def created(topology: Topology) -> Topology:
        if taken or name in topology.group:
            raise Ec2Error("InvalidGroup.Duplicate", f"the security group {asked.group_name!r} already exists")
        return topology.with_one("group", name, SecurityGroup())

    group_id = await call.create_in_network("group", name, created, record)
    return {"return": True, "groupId": group_id, "tagSet": tag_set(record.tags)}


async def delete_security_group(call: Call, asked: GroupReference) -> Document:
    view, name = call.view, find_group(call, asked)
    call.authorize(name)
    if asked.group_name not in ("", view.group_name(name)):
        raise Ec2Error("InvalidParameterCombination", "GroupId and GroupName do not name the same security group")

    def deleted(topology: Topology) -> Topology:
        members = topology.find("group", name).members
        known = view.network.topology.group[name].members
        users = [it for it in members if it in view.network.vms or it in topology.port or it not in known]
        users += [rule.group for rule in view.rules.values() if rule.parsed.peer == name != rule.group]
        if users:
            raise Ec2Error("DependencyViolation", f"the security group is used by {', '.join(users)}")
        return topology.without("group", name)

    rules = [rule_id for rule_id in map(view.rule_id, view.rules_of(name)) if rule_id in view.records]
    await call.edit_network(
        deleted, call.storing(dict.fromkeys([call.view.id_of("group", name), *rules][:_RECORDS_AT_ONCE]))
    )
    return {"return": True}
