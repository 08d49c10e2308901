"""RunInstances: creates each VM together with its tags and its client token, in one transaction."""

import base64
import contextlib
import time
from ipaddress import IPv4Address
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import ClientError, Txn
from plasmacloud.common.network_model.topology import Topology
from plasmacloud.identity.projects import short_name
from plasmacloud.vmc.ec2.call import NOT_CREATED, TERMINATED_S, Call, ClientToken
from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, not_found
from plasmacloud.vmc.ec2.instance_tags import settings_in, vm_tags
from plasmacloud.vmc.ec2.instance_types import size_of
from plasmacloud.vmc.ec2.instances import instance_documents, reservation
from plasmacloud.vmc.ec2.key_pairs import key_id
from plasmacloud.vmc.ec2.listing import completed
from plasmacloud.vmc.ec2.query import Document, Off, Parameters
from plasmacloud.vmc.ec2.records import Record, derived_id, slug, unique_name
from plasmacloud.vmc.ec2.security_groups import (
    default_group,
    enforces_groups,
    ensure_default_group,
    groups_named,
    with_member,
)
from plasmacloud.vmc.ec2.tags import Tagged
from plasmacloud.vmc.ec2.termination import is_leaving, wait_for_name
from plasmacloud.vmc.ec2.view import find
from plasmacloud.vmc.ec2.volumes import GIB, ROOT_DEVICES, Device, SizeGib, VolumeType, snapshot_source
from plasmacloud.vmc.model.admission import host_refusals
from plasmacloud.vmc.model.associations import begin_associations
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_options
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.ec2_keys import instance_id
from plasmacloud.vmc.model.network_names import ip_address
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.references import full_network, relative_network
from plasmacloud.vmc.model.settings import WantedDisk
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.creation import NewVm, create_vm
from plasmacloud.vmc.service.vms.errors import TooLarge

MAX_COUNT: Final = 50
_NAME_LENGTH: Final = 40
_ATTEMPTS: Final = 3


class Ebs(Parameters, frozen=True, kw_only=True):
    """A volume that is created with an instance."""

    volume_size: SizeGib = 0
    snapshot_id: str = ""
    delete_on_termination: bool = True
    volume_type: VolumeType = "standard"
    encrypted: Off = "false"


class BlockDeviceMapping(Parameters, frozen=True, kw_only=True):
    """A volume and its device name."""

    device_name: Device
    ebs: Ebs


class NetworkInterface(Parameters, frozen=True, kw_only=True):
    """The only NIC of a new instance."""

    device_index: Literal["0"] = "0"
    private_ip_address: str = ""
    subnet_id: str = ""
    security_group_id: tuple[str, ...] = ()
    delete_on_termination: Literal["true"] = "true"
    associate_public_ip_address: Off = "false"


class Placement(Parameters, frozen=True, kw_only=True):
    """Where an instance runs. ``group_name`` is its anti-affinity group."""

    availability_zone: str = ""
    group_name: Annotated[str, Meta(max_length=63)] = ""
    tenancy: Literal["default"] = "default"


class InstanceProfile(Parameters, frozen=True, kw_only=True):
    """An IAM instance profile. There are none, but Packer always sends an empty name."""

    name: Literal[""] = ""


class Monitoring(Parameters, frozen=True, kw_only=True):
    """CloudWatch monitoring, which does not exist."""

    enabled: Off = "false"


class Hibernation(Parameters, frozen=True, kw_only=True):
    """Hibernation, which does not exist."""

    configured: Off = "false"


class CreditSpecification(Parameters, frozen=True, kw_only=True):
    """CPU credits. A vCPU is never throttled, which is what ``unlimited`` means."""

    cpu_credits: Literal["", "unlimited"] = ""


class EnclaveOptions(Parameters, frozen=True, kw_only=True):
    """Nitro enclaves, which do not exist."""

    enabled: Off = "false"


class MetadataOptions(Parameters, frozen=True, kw_only=True):
    """Restrictions on the metadata service. There is none, so they hold, and options that open it up are refused."""

    http_endpoint: Literal["enabled", "disabled"] = "enabled"
    http_tokens: Literal["required"] = "required"
    http_put_response_hop_limit: Annotated[int, Meta(ge=1, le=64)] = 1
    http_protocol_ipv6: Literal["disabled"] = "disabled"
    instance_metadata_tags: Literal["disabled"] = "disabled"

    def as_document(self) -> dict[str, str]:
        return {name[0].lower() + name[1:]: str(value) for name, value in msgspec.to_builtins(self).items()}


class RunInstances(Tagged, frozen=True, kw_only=True):
    """The parameters of RunInstances."""

    image_id: str
    instance_type: str
    min_count: Annotated[int, Meta(ge=1, le=MAX_COUNT)]
    max_count: Annotated[int, Meta(ge=1, le=MAX_COUNT)]
    client_token: ClientToken = ""
    key_name: str = ""
    user_data: str = ""
    subnet_id: str = ""
    security_group_id: tuple[str, ...] = ()
    security_group: tuple[str, ...] = ()
    network_interface: Annotated[tuple[NetworkInterface, ...], Meta(max_length=1)] = ()
    block_device_mapping: Annotated[tuple[BlockDeviceMapping, ...], Meta(max_length=17)] = ()
    placement: Placement = Placement()
    iam_instance_profile: InstanceProfile = InstanceProfile()
    disable_api_termination: bool = False
    disable_api_stop: Off = "false"
    ebs_optimized: Off = "false"
    monitoring: Monitoring = Monitoring()
    hibernation_options: Hibernation = Hibernation()
    instance_initiated_shutdown_behavior: Literal["stop"] = "stop"
    private_ip_address: str = ""
    metadata_options: MetadataOptions | None = None
    credit_specification: CreditSpecification = CreditSpecification()
    enclave_options: EnclaveOptions = EnclaveOptions()


def decode_user_data(encoded: str) -> str:
    """Return user data as text. Raises `Ec2Error`."""
    try:
        if "\0" not in (text := base64.b64decode(encoded, validate=True).decode()):
            return text
    except ValueError:
        pass
    raise invalid("UserData must be UTF-8 text in base64; compressed data is not supported")


def check_fits(call: Call, spec: VmSpec) -> None:
    """Refuse an instance that no host could ever run, since its client would wait for it in vain."""
    for refusal in host_refusals(None, spec, call.view.inventory):
        raise TooLarge(refusal.problem, hint=refusal.hint)


class _Launch:
    """A validated RunInstances request."""

    def __init__(self, call: Call, asked: RunInstances) -> None:
        self._call, self._asked = call, asked
        view = call.view
        call.check_zone(asked.placement.availability_zone)
        self._size = size_of(asked.instance_type)
        self._tags = asked.tags_for("instance", "volume")
        wanted = slug(self._tags.get("Name", ""), _NAME_LENGTH)
        self.wanted_name = call.qualify(wanted) if wanted else ""
        self._vm_tags = vm_tags(self._tags)
        self._volume_tags = asked.tags_for("volume", "instance")
        image = find("image", view.images, asked.image_id)
        if image.pool is None:
            raise Ec2Error("InvalidAMIID.Unavailable", f"the image {asked.image_id!r} is not available")
        self._image = image.name

        (nic,) = asked.network_interface or [NetworkInterface()]
        if asked.network_interface and (asked.subnet_id or asked.security_group_id or asked.security_group):
            raise Ec2Error("InvalidParameterCombination", "give the subnet and groups in NetworkInterface.1 only")
        self._settings: dict[str, Any] = settings_in(self._tags)
        subnet_id = asked.subnet_id or nic.subnet_id
        for field, given in (("network", subnet_id), ("vlan", subnet_id), ("spread", asked.placement.group_name)):
            if given and field in self._settings:
                raise Ec2Error("InvalidParameterCombination", f"the tag plasma:{field} contradicts {given}")
        if not subnet_id and "network" not in self._settings:
            subnet_id = self._default_subnet()
        own = full_network(self._settings.get("network", ""), call.project)
        self._network, vlan = view.network_of_subnet(subnet_id) if subnet_id else (own, 0)
        self._settings = {"vlan": vlan, "spread": asked.placement.group_name, "pool": image.pool.name, **self._settings}
        self._address = asked.private_ip_address or nic.private_ip_address
        if nic.private_ip_address not in ("", self._address):
            raise Ec2Error("InvalidParameterCombination", "give PrivateIpAddress in NetworkInterface.1 only")
        if self._address:
            self._check_address()
        self.named_groups = groups_named(
            call, self._network, asked.security_group_id + nic.security_group_id, asked.security_group
        )
        self.groups = self.named_groups or ([default_group(call)] if enforces_groups(call, self._network) else [])

        if asked.key_name and key_id(asked.key_name) not in view.key_pairs:
            raise not_found("key-pair", asked.key_name)
        keys = (view.key_pairs[key_id(asked.key_name)].public_key,) if asked.key_name else msgspec.UNSET
        text = decode_user_data(asked.user_data)
        seed = CloudInit(user_data=text, ssh_keys=keys) if text or asked.key_name else None
        options = {field: self._settings.pop(field) for field in CLOUD_INIT_OPTIONS if field in self._settings}
        self._seed = with_options(seed, CloudInitOptions(**options))

        self._mappings = {
            ROOT_DISK if it.device_name in ROOT_DEVICES else it.device_name.removeprefix("/dev/"): it
            for it in asked.block_device_mapping
        }
        if len(self._mappings) < len(asked.block_device_mapping):
            raise invalid("BlockDeviceMapping names a device twice")
        self._root = self._mappings[ROOT_DISK].ebs if ROOT_DISK in self._mappings else Ebs()
        if self._root.snapshot_id or not self._root.delete_on_termination:
            raise invalid("the root volume cannot have a SnapshotId, and its DeleteOnTermination must be true")
        self._disks = {
            name: WantedDisk(
                size_bytes=it.ebs.volume_size * GIB,
                image=snapshot_source(call, it.ebs.snapshot_id, it.ebs.volume_size * GIB)[0]
                if it.ebs.snapshot_id
                else "",
            )
            for name, it in self._mappings.items()
            if name != ROOT_DISK
        }

    def _default_subnet(self) -> str:
        """Return the default subnet, unless that would move the replacement of an instance to another network."""
        view = self._call.view
        earlier = [it for it in view.terminated.values() if it.name and self._replaces(it)]
        earlier = [it for it in earlier if time.time() - it.ended_s <= TERMINATED_S]
        subnet_id = max(earlier, key=lambda it: it.ended_s).subnet if earlier else view.default_subnet
        if subnet_id != view.default_subnet and view.instance_named(self.wanted_name) is None:
            problem = f"the previous instance named {short_name(self.wanted_name)} was on {subnet_id or 'no subnet'}"
            raise Ec2Error("MissingParameter", f"{problem}, but the default is {view.default_subnet}; give SubnetId")
        return view.default_subnet

    def _replaces(self, ended: Record) -> bool:
        """Return whether a terminated instance had this name, or this tag ``Name`` and a VM with another name."""
        tag = self._tags.get("Name")
        return ended.name == self.wanted_name or (bool(self.wanted_name) and ended.tags.get("Name") == tag)

    def _check_address(self) -> None:
        network = self._call.view.network.topology.network.get(self._network)
        if network is None or self._asked.max_count > 1:
            raise Ec2Error("InvalidParameterCombination", "PrivateIpAddress needs a subnet, and a MaxCount of 1")
        with contextlib.suppress(ValueError):
            if IPv4Address(self._address) in network.addresses:
                return
        raise invalid(f"PrivateIpAddress must be an address in {network.subnet}")

    def propose_name(self, *, plain: bool) -> str:
        """Return a full name for a VM: that in the tag ``Name`` unless it is in use, or one with a random ending."""
        name = self.wanted_name
        if plain and name and (name not in self._call.view.inventory.vms or is_leaving(self._call, name)):
            return name
        return self._call.qualify(unique_name(self._tags.get("Name", ""), "vm"))

    async def create(self, index: int, name: str, first_id: str) -> tuple[str, VmSpec | None]:
        """Return the ID of one instance, and its spec unless a request with the same token has created it."""
        call, asked = self._call, self._asked
        parameters = {
            "image": self._image,
            "cpus": self._size[0],
            "memory_mib": self._size[1],
            "disk_bytes": self._root.volume_size * GIB,
            "disks": self._disks or None,
            "running": not self.groups,  # A VM without groups is unrestricted, so it must join them first.
            "network": relative_network(self._network, call.project),
            "cloud_init": self._seed,
            "tags": tuple(self._vm_tags.values()),
            "deletion_protection": asked.disable_api_termination,
        }
        for attempt in range(_ATTEMPTS):
            if earlier := call.created_before(asked.client_token, index):
                return earlier, None
            is_replacement = any(it.name == name for it in call.view.terminated.values())
            try:
                spec = await create_vm(
                    call.client,
                    NewVm(name=name, inherit_references=is_replacement, **self._settings | parameters),
                    preferred_address=self._address,
                    also=lambda spec: self._records(spec, index, first_id),
                )
                return instance_id(spec.uuid), spec
            except (vms.VmError, Ec2Error) as error:
                await call.refresh()
                repeated = call.created_before(asked.client_token, index)
                if not repeated and (not isinstance(error, vms.NameTaken) or attempt == _ATTEMPTS - 1):
                    raise
            name = self.propose_name(plain=False)
            call.authorize(name)
        return call.created_before(asked.client_token, index), None

    def _records(self, spec: VmSpec, index: int, first_id: str) -> Txn:
        asked = self._asked
        if self._address and ip_address(spec) != self._address:
            raise Ec2Error("InvalidIPAddress.InUse", f"the address {self._address} is reserved or in use")
        check_fits(self._call, spec)
        records = {
            instance_id(spec.uuid): Record(
                tags=self._tags,
                shared_keys=tuple(self._vm_tags),
                created_s=time.time(),
                vm=spec.uuid,
                image=short_name(self._image),
                instance_type=asked.instance_type,
                key_name=asked.key_name,
                client_token=asked.client_token,
                launched_with=first_id,
                termination_only=spec.deletion_protection,
                metadata_options=asked.metadata_options.as_document() if asked.metadata_options else {},
            )
        }
        for disk in (ROOT_DISK, *self._disks):
            ebs = self._root if disk == ROOT_DISK else self._mappings[disk].ebs
            record = Record(tags=self._volume_tags, vm=spec.uuid, disk=disk, volume_type=ebs.volume_type)
            if disk != ROOT_DISK:
                device = self._mappings[disk].device_name
                keep = not ebs.delete_on_termination
                record = msgspec.structs.replace(record, device=device, keep=keep, snapshot=ebs.snapshot_id)
            records[derived_id("vol", spec.uuid, disk)] = record
        return self._call.creating(records, asked.client_token, index).then(*begin_associations(spec).success)

    async def join_and_start(self, resource_id: str) -> None:
        """Put a new VM into its security groups and start it. A repeated request completes this after a crash."""
        call = self._call
        instance = (await call.refresh()).instances.get(resource_id) if self.groups else None
        if instance is not None and not instance.spec.starts and not instance.spec.deleted:
            call.authorize(instance.name)

            def joined(topology: Topology) -> Topology:
                is_declared = not self.named_groups and topology.groups_of(instance.name)  # by another interface
                return topology if is_declared else with_member(topology, instance.name, self.groups)

            await (call if self.named_groups else call.as_service()).associate(joined)
            await vms.start(call.client, instance.name)


async def run_instances(call: Call, asked: RunInstances) -> Document:
    if asked.min_count > asked.max_count:
        raise invalid("MinCount must not exceed MaxCount")
    launch = _Launch(call, asked)
    names = [launch.propose_name(plain=asked.max_count == 1) for _ in range(asked.max_count)]
    for group in launch.named_groups:
        call.require("network.change", group)
    call.authorize(*names)
    if is_leaving(call, names[0]) and not call.created_before(asked.client_token):
        await wait_for_name(call, names[0])
        launch = _Launch(call, asked)  # Only now is the predecessor's subnet on record.
    await call.sweep()
    if default_group(call) in launch.groups:
        await ensure_default_group(call)

    ids: list[str] = []
    created: dict[int, VmSpec] = {}
    try:
        for index, name in enumerate(names):
            resource_id, spec = await launch.create(index, name, ids[0] if ids else "")
            if resource_id == NOT_CREATED:
                break
            created |= {} if spec is None else {index: spec}
            await launch.join_and_start(resource_id)
            ids.append(resource_id)
    except ClientError:
        raise  # The client retries with the same token, which continues from here.
    except PlasmaError:
        enough = len(ids) >= asked.min_count
        for index, spec in created.items():
            if not enough or index >= len(ids):
                undo = call.forgetting(asked.client_token, index)
                await vms.delete(
                    call.client,
                    spec.name,
                    force=True,
                    is_own=True,
                    also=lambda _, undo=undo: undo,  # type: ignore[misc]
                )
        if not enough:
            raise
        await call.end_token(asked.client_token, len(ids))
    await call.refresh()
    documents = instance_documents(call)
    if not all(name in documents for name in ids):
        raise Ec2Error("IdempotentInstanceTerminated", "an instance that this client token has created is terminated")
    return reservation(call, [completed(documents[name]) for name in ids])
