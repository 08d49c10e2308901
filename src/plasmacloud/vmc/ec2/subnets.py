"""Maps networks to subnets. Each project is one VPC, which cannot be created or deleted."""

from ipaddress import IPv4Network
from typing import Final, Literal

from msgspec.structs import replace

from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.topology import Network, Topology
from plasmacloud.identity.projects import project_of, relative_name
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.ec2.bridges import parse_bridge_subnet
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid
from plasmacloud.vmc.ec2.lazy_mapping import LazyMapping
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import Record, derived_id, slug, unique_name
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import USER_SUBNET, find
from plasmacloud.vmc.ec2.vpc_ranges import USER_NETWORK, vpc_blocks
from plasmacloud.vmc.model.network_names import bridge_of
from plasmacloud.vmc.service.vms import Busy

_RESERVED: Final = 4
_VPC_FILTERS: Final = filter_paths("vpc-id state owner-id is-default isDefault cidr=cidrBlock cidr-block")
_FILTERS: Final = filter_paths("""
    subnet-id vpc-id state owner-id availability-zone availabilityZone default-for-az defaultForAz
    cidr-block cidr=cidrBlock cidrBlock map-public-ip-on-launch
""")


class DescribeVpcs(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeVpcs."""

    vpc_id: tuple[str, ...] = ()


class DescribeVpcAttribute(Parameters, frozen=True, kw_only=True):
    """The parameters of DescribeVpcAttribute."""

    vpc_id: str
    attribute: Literal["enableDnsHostnames", "enableDnsSupport", "enableNetworkAddressUsageMetrics"]


class DescribeSubnets(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeSubnets."""

    subnet_id: tuple[str, ...] = ()


class CreateSubnet(Tagged, frozen=True, kw_only=True):
    """The parameters of CreateSubnet."""

    vpc_id: str
    cidr_block: str
    availability_zone: str = ""


class DeleteSubnet(Parameters, frozen=True, kw_only=True):
    """The parameters of DeleteSubnet."""

    subnet_id: str


def check_vpc(call: Call, vpc_id: str) -> None:
    find("vpc", {call.view.vpc_id: None}, vpc_id)


async def describe_vpcs(call: Call, asked: DescribeVpcs) -> Document:
    blocks = [str(block) for block in vpc_blocks(call.view.network.topology, call.project)]
    vpc = {
        "vpcId": call.view.vpc_id,
        "ownerId": call.project,
        "state": "available",
        "cidrBlock": blocks[0],
        "cidrBlockAssociationSet": [
            {
                "associationId": derived_id("vpc-cidr-assoc", call.project, block),
                "cidrBlock": block,
                "cidrBlockState": {"state": "associated"},
            }
            for block in blocks
        ],
        "instanceTenancy": "default",
        "isDefault": True,
        "tagSet": tag_set({"Name": call.project}),
    }
    page, token = select(asked, "vpc", {call.view.vpc_id: vpc}, asked.vpc_id, _VPC_FILTERS)
    return {"vpcSet": page, "nextToken": token}


async def describe_vpc_attribute(call: Call, asked: DescribeVpcAttribute) -> Document:
    check_vpc(call, asked.vpc_id)
    has_dns = bool(call.view.network.hosts) and asked.attribute.startswith("enableDns")  # OVN resolves VM names.
    return {"vpcId": asked.vpc_id, asked.attribute: {"value": has_dns}}


def _subnet(call: Call, name: str) -> Document:
    view, free = call.view, None
    full_name, vlan = view.network_of_subnet(name)
    cidr, tags = str(USER_NETWORK) if name == USER_SUBNET else None, view.record(name).tags
    if name in view.subnets:
        network = view.network.topology.network[full_name]
        cidr, free = network.subnet, network.addresses.num_addresses - _RESERVED - view.member_counts[full_name]
    elif bridge_of(full_name):  # The addresses on a bridge are not managed here.
        tags = {"Name": f"{full_name}/{vlan}" if vlan else full_name}
    elif name != USER_SUBNET:
        cidr, tags = view.network.topology.network[full_name].subnet, {"Name": relative_name(full_name, call.project)}
    return {
        "subnetId": name,
        "vpcId": call.view.vpc_id,
        "ownerId": call.project,
        "state": "available",
        "cidrBlock": cidr,
        "availableIpAddressCount": free,
        "availabilityZone": call.zone,
        "availabilityZoneId": call.zone,
        "defaultForAz": name == call.view.default_subnet,
        "mapPublicIpOnLaunch": False,
        "assignIpv6AddressOnCreation": False,
        "ipv6CidrBlockAssociationSet": [],
        "tagSet": tag_set(tags),
    }


async def describe_subnets(call: Call, asked: DescribeSubnets) -> Document:
    view = call.view
    built_in = {USER_SUBNET} & {view.default_subnet, *asked.subnet_id}
    are_known = asked.subnet_id and all(it in view.subnets or it == USER_SUBNET for it in asked.subnet_id)
    bridges = [] if are_known else [*view.bridge_subnets()]
    bridges += asked.subnet_id if call.project == DEFAULT_PROJECT else ()  # That project may use any VLAN.
    names = (*built_in, *filter(parse_bridge_subnet, bridges), *view.outside_subnets, *view.subnets)
    documents = LazyMapping(set(names), lambda name: _subnet(call, name))
    page, token = select(asked, "subnet", documents, asked.subnet_id, _FILTERS)
    return {"subnetSet": page, "nextToken": token}


async def create_subnet(call: Call, asked: CreateSubnet) -> Document:
    check_vpc(call, asked.vpc_id)
    call.check_zone(asked.availability_zone)
    tags, before = asked.tags_for("subnet"), call.view.network.topology
    wanted = slug(tags.get("Name", ""), 32)
    name = call.qualify(wanted)
    if wanted in ("", "none", "user") or name in before.network or name in before.group:
        name = call.qualify(unique_name(wanted, "subnet"))
    try:
        cidr = str(IPv4Network(asked.cidr_block, strict=False))
    except ValueError:
        raise invalid(f"CidrBlock {asked.cidr_block!r} is not an IPv4 subnet") from None
    call.authorize(name)

    def created(topology: Topology) -> Topology:
        if name in topology.network:
            raise Busy(f"another request has just created the network {name}", hint="try again")
        topology = topology.with_one("network", name, Network(cidr))
        routers = [(key, it) for key, it in topology.router.items() if project_of(key) == call.project]
        if len(routers) != 1:
            return topology
        ((key, router),) = routers
        return topology.with_one("router", key, replace(router, networks=(*router.networks, name)))

    subnet_id = await call.create_in_network("network", name, created, Record(tags=tags))
    find("subnet", (await call.refresh()).subnets, subnet_id)
    return {"subnet": _subnet(call, subnet_id)}


async def delete_subnet(call: Call, asked: DeleteSubnet) -> Document:
    if asked.subnet_id == USER_SUBNET or asked.subnet_id in call.view.outside_subnets:
        raise invalid(f"{asked.subnet_id} does not belong to the project, and cannot be deleted")
    name = find("subnet", call.view.subnets, asked.subnet_id)
    call.authorize(name)
    if any((card := parse_nic(segment)) and card.network == name for _, segment in call.view.network.segments):
        raise Ec2Error("DependencyViolation", f"{asked.subnet_id} still has instances")

    def deleted(topology: Topology) -> Topology:
        if key := topology.router_of(name):
            router = topology.router[key]
            left = tuple(network for network in router.networks if network != name)
            topology = topology.with_one("router", key, replace(router, networks=left))
        return topology.without("network", name)

    await call.edit_network(deleted, call.storing({asked.subnet_id: None}))
    return {"return": True}
