"""Security groups and their members."""

from collections.abc import Collection, Sequence
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from plasmacloud.common.network_model.topology import SecurityGroup, Topology
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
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
_DEFAULT: Final = "default"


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
    groups = [default_group(call) if it.group_name == _DEFAULT else find_group(call, it) for it in references]
    if groups and not enforces_groups(call, network):
        raise Ec2Error("InvalidParameterCombination", "security groups need a subnet on OVN, where they are enforced")
    return list(dict.fromkeys(groups))


def enforces_groups(call: Call, network: str) -> bool:
    described = call.view.network.topology.network.get(network)
    return described is not None and described.backend == "ovn"


def default_group(call: Call) -> str:
    """Return the full name of the group of instances that name none. It may not exist yet."""
    derived = call.qualify(derived_id(_DEFAULT, _DEFAULT))
    return derived if derived in call.view.network.topology.group else _topology_name(call, _DEFAULT)


async def ensure_default_group(call: Call) -> None:
    """Create the default group, which admits only its own members, unless it exists. This needs no permission."""
    name = default_group(call)
    if name not in call.view.network.topology.group:
        group = SecurityGroup(allow=(f"any from {name}",))
        await call.as_service().create_in_network(
            "group",
            name,
            lambda topology: topology if name in topology.group else topology.with_one("group", name, group),
            Record(name=_DEFAULT, description="default VPC security group"),
        )
        await call.refresh()


def _topology_name(call: Call, group_name: str) -> str:
    name = call.qualify(group_name)
    if slug(group_name, 32) != group_name or name in call.view.network.topology.network:
        # The ending is derived, not random, so that concurrent requests for one name conflict.
        return call.qualify(derived_id(slug(group_name, 14) or "group", group_name))
    return name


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
    if asked.group_name == _DEFAULT:
        raise invalid(f"the security group name {_DEFAULT!r} is reserved")
    name = _topology_name(call, asked.group_name)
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
    if name == default_group(call):
        raise Ec2Error("CannotDelete", "the default security group cannot be deleted")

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
