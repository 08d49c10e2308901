"""Maps floating addresses to Elastic IP addresses.

A floating address always names the VM that it leads to, and that VM need not exist. One that is not associated has a
placeholder there, or its own name if release 0.3.0 wrote it.
"""

from typing import Final, Literal

from msgspec.structs import replace

from plasmacloud.common.network_model.addresses import holders
from plasmacloud.common.network_model.references import unassigned
from plasmacloud.common.network_model.topology import FloatingAddress, Topology
from plasmacloud.identity.project_limits import parse_uplink_range
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.instances import interface_id
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters
from plasmacloud.vmc.ec2.records import Record, derived_id, unique_name
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import find
from plasmacloud.vmc.model.network_names import ip_address
from plasmacloud.vmc.service.vms import Busy

_FILTERS: Final = filter_paths(
    "allocation-id association-id instance-id public-ip domain network-interface-id private-ip-address"
)


class DescribeAddresses(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeAddresses."""

    allocation_id: tuple[str, ...] = ()
    public_ip: tuple[str, ...] = ()


class DescribeAddressesAttribute(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeAddressesAttribute."""

    allocation_id: tuple[str, ...] = ()
    attribute: Literal["domain-name"] = "domain-name"


class AllocateAddress(Tagged, frozen=True, kw_only=True):
    """The parameters of AllocateAddress. Without an address, a free one of the project's ranges is chosen."""

    address: str = ""
    domain: Literal["vpc"] = "vpc"


class ReleaseAddress(Parameters, frozen=True, kw_only=True):
    """The parameters of ReleaseAddress."""

    allocation_id: str
    network_border_group: str = ""


class AssociateAddress(Parameters, frozen=True, kw_only=True):
    """The parameters of AssociateAddress."""

    allocation_id: str
    instance_id: str
    allow_reassociation: bool = True


class DisassociateAddress(Parameters, frozen=True, kw_only=True):
    """The parameters of DisassociateAddress."""

    association_id: str


def without_address(topology: Topology, vm: str) -> Topology:
    """Return the topology in which no floating address leads to a VM."""
    for name, floating in topology.floating.items():
        if floating.to == vm:
            topology = topology.with_one("floating", name, replace(floating, to=unassigned(name)))
    return topology


def _address(call: Call, allocation_id: str) -> Document:
    view, name = call.view, call.view.addresses[allocation_id]
    floating = view.network.topology.floating[name]
    instance = view.instance_named(floating.to)
    associated = instance or floating.to in view.network.vms or floating.to in view.network.topology.port
    return {
        "allocationId": allocation_id,
        "publicIp": floating.address,
        "domain": "vpc",
        "networkBorderGroup": call.region,
        "associationId": derived_id("eipassoc", name, floating.to) if associated else None,
        "instanceId": instance and instance.id,
        "networkInterfaceId": instance and interface_id(instance),
        "privateIpAddress": instance and ip_address(instance.spec),
        "tagSet": tag_set(view.record(allocation_id).tags),
    }


async def describe_addresses(call: Call, asked: DescribeAddresses) -> Document:
    documents = {name: _address(call, name) for name in call.view.addresses}
    by_address = {document["publicIp"]: name for name, document in documents.items()}
    for address in asked.public_ip:
        if address not in by_address:
            raise Ec2Error("InvalidAddress.NotFound", f"the address {address!r} does not exist")
    ids = [*asked.allocation_id, *(by_address[address] for address in asked.public_ip)]
    return {"addressesSet": select(asked, "elastic-ip", documents, ids, _FILTERS)[0]}


async def describe_addresses_attribute(call: Call, asked: DescribeAddressesAttribute) -> Document:
    topology = call.view.network.topology
    documents = {
        allocation_id: {"allocationId": allocation_id, "publicIp": topology.floating[name].address}
        for allocation_id, name in call.view.addresses.items()
    }
    page, token = select(asked, "elastic-ip", documents, asked.allocation_id, {})
    return {"addressSet": page, "nextToken": token}


def _free_address(call: Call, topology: Topology) -> str:
    """Return a free address that the project has been given, on the uplink of one of its routers."""
    state = call.view.network
    taken = {address for each in (topology, state.topology, state.confirmed) for address, _ in holders(state, each)}
    routers = topology.of_project(call.project).router.values()
    subnets = sorted({(it.uplink, it.outside.network) for it in routers if it.outside is not None})
    for uplink, allowed in map(parse_uplink_range, call.view.limits.uplink_addresses):
        for subnet in (subnet for name, subnet in subnets if name == uplink and subnet.overlaps(allowed)):
            for address in map(str, allowed if allowed.subnet_of(subnet) else subnet):
                if address not in taken:
                    return address
    hint = f"it needs a router with an uplink, and a range from `plasma quota set {call.project} --allow-addresses`"
    raise Ec2Error("AddressLimitExceeded", f"the project has no free address; {hint}")


async def allocate_address(call: Call, asked: AllocateAddress) -> Document:
    tags = asked.tags_for("elastic-ip")
    name = call.qualify(unique_name(tags.get("Name", ""), "address"))
    call.authorize(name)
    address = asked.address

    def allocated(topology: Topology) -> Topology:
        nonlocal address
        address = asked.address or _free_address(call, topology)
        return topology.with_one("floating", name, FloatingAddress(address, unassigned(name)))

    allocation_id = await call.create_in_network("floating", name, allocated, Record(tags=tags))
    return {
        "allocationId": allocation_id,
        "publicIp": address,
        "domain": "vpc",
        "networkBorderGroup": call.region,
    }


def _unmoved(call: Call, topology: Topology, name: str) -> Topology:
    """Return the topology, unless an address has been moved since the request was checked. Raises `Busy`."""
    if topology.find("floating", name).to != call.view.network.topology.floating[name].to:
        raise Busy(f"the address {name} was changed by another request", hint="try again")
    return topology


async def release_address(call: Call, asked: ReleaseAddress) -> Document:
    name = find("elastic-ip", call.view.addresses, asked.allocation_id)
    call.authorize(name)
    if asked.network_border_group not in ("", call.region):
        raise Ec2Error("InvalidAddress.NotFound", f"the only NetworkBorderGroup is {call.region}")
    if _address(call, asked.allocation_id)["associationId"]:
        raise Ec2Error("InvalidIPAddress.InUse", f"{asked.allocation_id} is associated; disassociate it first")
    await call.edit_network(
        lambda it: _unmoved(call, it, name).without("floating", name), call.storing({asked.allocation_id: None})
    )
    return {"return": True}


async def associate_address(call: Call, asked: AssociateAddress) -> Document:
    name, vm = (
        find("elastic-ip", call.view.addresses, asked.allocation_id),
        call.view.live_instance(asked.instance_id).name,
    )
    call.authorize(name)

    def associated(topology: Topology) -> Topology:
        floating = topology.find("floating", name)
        if not asked.allow_reassociation and floating.to not in (name, unassigned(name), vm):
            raise Ec2Error("Resource.AlreadyAssociated", f"{asked.allocation_id} is already associated")
        return without_address(topology, vm).with_one("floating", name, replace(floating, to=vm))

    await call.associate(associated)
    return {"return": True, "associationId": derived_id("eipassoc", name, vm)}


async def disassociate_address(call: Call, asked: DisassociateAddress) -> Document:
    floating = call.view.network.topology.floating
    for name in call.view.addresses.values():
        if derived_id("eipassoc", name, floating[name].to) == asked.association_id:
            break
    else:
        raise Ec2Error("InvalidAssociationID.NotFound", f"the association {asked.association_id!r} does not exist")
    call.authorize(name)
    await call.associate(lambda topology: without_address(_unmoved(call, topology, name), floating[name].to))
    return {"return": True}
