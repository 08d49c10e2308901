"""The table of all EC2 actions that are served, with the permissions that each one needs."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, get_type_hints

from plasmacloud.vmc.ec2 import (
    addresses,
    console_output,
    group_rules,
    images,
    instance_changes,
    instance_types,
    instances,
    key_pairs,
    launch,
    placement_groups,
    security_groups,
    snapshots,
    subnets,
    tags,
    termination,
    volumes,
)
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.query import Document, Parameters

ENTRY: Final = "vm.read"
"""Every action needs this permission in the project, since even an error tells which resources exist."""


class Action(NamedTuple):
    """An action's handler, the permissions that it always ``needs``, and those that some parameters add."""

    handler: Callable[[Call, Any], Awaitable[Document]]
    needs: tuple[str, ...]
    may_need: tuple[str, ...] = ()

    @property
    def parameters(self) -> type[Parameters]:
        """The type of the handler's argument ``asked``."""
        function = self.handler.func if isinstance(self.handler, partial) else self.handler
        kind: type[Parameters] = get_type_hints(function)["asked"]
        return kind


_READ: Final = ("vm.read",)
_PUT: Final = ("vm.put",)
_NETWORK_READ: Final = ("network.read",)
_NETWORK: Final = ("network.change",)
_FROM_SNAPSHOT: Final = ("vm.export",)
_TAGGING: Final = ("vm.put", "vm.snapshot", "image.put", "network.change")

ACTIONS: Final = {
    "RunInstances": Action(launch.run_instances, ("vm.put", "vm.start"), _NETWORK + _FROM_SNAPSHOT),
    "DescribeInstances": Action(instances.describe_instances, _READ),
    "DescribeInstanceStatus": Action(instances.describe_instance_status, _READ),
    "DescribeInstanceAttribute": Action(instances.describe_instance_attribute, _READ, ("vm.read-cloud-init",)),
    "ModifyInstanceAttribute": Action(instance_changes.modify_instance_attribute, _PUT, _NETWORK),
    "StartInstances": Action(instance_changes.start_instances, ("vm.start",)),
    "StopInstances": Action(instance_changes.stop_instances, ("vm.stop",)),
    "RebootInstances": Action(instance_changes.reboot_instances, ("vm.restart",)),
    "TerminateInstances": Action(termination.terminate_instances, ("vm.delete", "vm.stop"), _NETWORK),
    "GetConsoleOutput": Action(console_output.get_console_output, ("vm.console",)),
    "DescribeInstanceTypes": Action(instance_types.describe_instance_types, _READ),
    "DescribeAvailabilityZones": Action(instance_types.describe_availability_zones, _READ),
    "DescribeRegions": Action(instance_types.describe_regions, _READ),
    "DescribeNetworkInterfaces": Action(instances.describe_network_interfaces, _READ),
    "DescribeImages": Action(images.describe_images, ("image.read",)),
    "DescribeImageAttribute": Action(images.describe_image_attribute, ("image.read",)),
    "ModifyImageAttribute": Action(images.modify_image_attribute, ("image.put",)),
    "CreateImage": Action(images.create_image, ("vm.export", "image.put")),
    "DeregisterImage": Action(images.deregister_image, ("image.delete",)),
    "DescribeVolumes": Action(volumes.describe_volumes, _READ),
    "DescribeVolumesModifications": Action(volumes.describe_volumes_modifications, _READ),
    "CreateVolume": Action(volumes.create_volume, _PUT, _FROM_SNAPSHOT),
    "AttachVolume": Action(volumes.attach_volume, _PUT, _FROM_SNAPSHOT),
    "DetachVolume": Action(volumes.detach_volume, _PUT),
    "ModifyVolume": Action(volumes.modify_volume, _PUT),
    "DeleteVolume": Action(volumes.delete_volume, ("vm.delete",)),
    "DescribeSnapshots": Action(snapshots.describe_snapshots, _READ),
    "CreateSnapshot": Action(snapshots.create_snapshot, ("vm.snapshot",)),
    "DeleteSnapshot": Action(snapshots.delete_snapshot, ("vm.delete-snapshot",)),
    "DescribeKeyPairs": Action(key_pairs.describe_key_pairs, _READ),
    "CreateKeyPair": Action(key_pairs.create_key_pair, _PUT),
    "ImportKeyPair": Action(key_pairs.import_key_pair, _PUT),
    "DeleteKeyPair": Action(key_pairs.delete_key_pair, _PUT),
    "DescribePlacementGroups": Action(placement_groups.describe_placement_groups, _READ),
    "CreatePlacementGroup": Action(placement_groups.create_placement_group, _PUT),
    "DeletePlacementGroup": Action(placement_groups.delete_placement_group, _PUT),
    "DescribeTags": Action(tags.describe_tags, _READ),
    "CreateTags": Action(tags.create_tags, _READ, _TAGGING),
    "DeleteTags": Action(tags.delete_tags, _READ, _TAGGING),
    "DescribeVpcs": Action(subnets.describe_vpcs, _NETWORK_READ),
    "DescribeVpcAttribute": Action(subnets.describe_vpc_attribute, _NETWORK_READ),
    "DescribeSubnets": Action(subnets.describe_subnets, _NETWORK_READ),
    "CreateSubnet": Action(subnets.create_subnet, _NETWORK),
    "DeleteSubnet": Action(subnets.delete_subnet, _NETWORK),
    "DescribeSecurityGroups": Action(security_groups.describe_security_groups, _NETWORK_READ),
    "DescribeSecurityGroupRules": Action(group_rules.describe_security_group_rules, _NETWORK_READ),
    "CreateSecurityGroup": Action(security_groups.create_security_group, _NETWORK),
    "DeleteSecurityGroup": Action(security_groups.delete_security_group, _NETWORK),
    "AuthorizeSecurityGroupIngress": Action(group_rules.authorize_ingress, _NETWORK),
    "AuthorizeSecurityGroupEgress": Action(partial(group_rules.authorize, "to"), _NETWORK),
    "RevokeSecurityGroupIngress": Action(group_rules.revoke_ingress, _NETWORK),
    "RevokeSecurityGroupEgress": Action(partial(group_rules.revoke, "to"), _NETWORK),
    "ModifySecurityGroupRules": Action(group_rules.modify_rules, _NETWORK),
    "UpdateSecurityGroupRuleDescriptionsIngress": Action(partial(group_rules.update_descriptions, "from"), _NETWORK),
    "UpdateSecurityGroupRuleDescriptionsEgress": Action(partial(group_rules.update_descriptions, "to"), _NETWORK),
    "DescribeAddresses": Action(addresses.describe_addresses, _NETWORK_READ),
    "DescribeAddressesAttribute": Action(addresses.describe_addresses_attribute, _NETWORK_READ),
    "AllocateAddress": Action(addresses.allocate_address, _NETWORK),
    "AssociateAddress": Action(addresses.associate_address, _NETWORK),
    "DisassociateAddress": Action(addresses.disassociate_address, _NETWORK),
    "ReleaseAddress": Action(addresses.release_address, _NETWORK),
}


def is_read_only(action: str) -> bool:
    """Return whether an action only describes resources. Its permissions are then checked before its handler runs."""
    return action.startswith("Describe")
