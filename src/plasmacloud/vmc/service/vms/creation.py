"""Creates VMs from an image, from another VM or from a complete spec."""

import time
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import OutcomeUnknown, Txn, missing, put, still_unknown
from plasmacloud.common.network_model.addresses import back_off
from plasmacloud.common.network_model.nics import parse_nic
from plasmacloud.common.network_model.records import VACATED
from plasmacloud.common.network_model.topology import SecurityGroup
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of, usable_from
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.admission import BLANK, hosts_that_count, usable_images
from plasmacloud.vmc.model.cloud_init import check_size, digest
from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.cpu_models import check_model, default_model
from plasmacloud.vmc.model.devices import for_clone
from plasmacloud.vmc.model.guest_copies import seed_for_clone, with_instance_id, with_own_addresses
from plasmacloud.vmc.model.guest_network import has_network_settings
from plasmacloud.vmc.model.hardware import FIRST_FOR_SERVERS, NEWEST, VERSIONS
from plasmacloud.vmc.model.hardware_changes import WINDOWS_MEMORY_MIB, with_guest_defaults
from plasmacloud.vmc.model.health_check import parse_check
from plasmacloud.vmc.model.image_catalog import IMAGES, decode_entry
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.network_names import network_of, new_uuid, nics_of
from plasmacloud.vmc.model.quotas import image_refusals
from plasmacloud.vmc.model.records import DEFAULT_MEMORY_MIB, CloudInit, HostRecord, VmSpec, Volume
from plasmacloud.vmc.model.references import full_image, moved_to
from plasmacloud.vmc.model.settings import BASIC_SETTINGS, Configuration, Memory, VmSettings
from plasmacloud.vmc.model.site_roles import SiteLink
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.model.user_data import seed_warnings
from plasmacloud.vmc.service.image_sharing import read_catalog, with_usable_images
from plasmacloud.vmc.service.projects.allocation import in_turn, snapshot_projects
from plasmacloud.vmc.service.tallies import tallies_of
from plasmacloud.vmc.service.vms.checks import (
    UNCHANGED,
    Warn,
    admit,
    allocate_address,
    check_after,
    check_cloud_init,
    check_hardware,
    check_name,
    check_network,
    stored_network,
)
from plasmacloud.vmc.service.vms.errors import (
    Busy,
    NameTaken,
    NoSuchImage,
    NoSuchPool,
    NotAllowedInProject,
    UnbootableImage,
)
from plasmacloud.vmc.service.vms.memberships import join_groups, refuse_vacated_name
from plasmacloud.vmc.service.vms.network_checks import check_joined_networks
from plasmacloud.vmc.service.vms.reads import read_allocator, read_inventory, read_networks
from plasmacloud.vmc.service.vms.writes import ATTEMPTS, Also, join_transactions
from plasmacloud.vmc.tasks.goals import record_vm_request

if TYPE_CHECKING:
    from plasmacloud.client import Client

_INSTALLER_MEMORY_MIB: Final = 1024
_NOT_COPIED: Final = (
    *("name", "image", "running", "deleted", "force", "paused", "starts", "restarts", "migrations", "migrate_to"),
    *(
        "instance_id",
        "rollback",
        "last_rollback",
        "restore_bytes",
        "original_name",
        "created_ns",
        "local_disk",
        "reset",
        "former_pools",
        "deletion_protection",
    ),
)
"""The fields of `VmSpec` that a clone does not inherit, most of which describe one VM's history."""


class NewVm(VmSettings, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A VM to create. Without ``memory_mib``, it gets as much memory as its image and firmware need.

    With ``inherit_references``, it takes over the security groups, load balancers and floating or shared addresses that
    still name a deleted VM. Otherwise, such a name is refused.
    """

    name: str
    inherit_references: bool | None = None
    memory_mib: Memory | None = None  # type: ignore[assignment]


async def launch(
    client: "Client", image: str, name: str, *, configuration: Configuration = UNCHANGED, **arguments: Any
) -> VmSpec:
    """Work like `create_vm`, but take the basic settings as keyword arguments."""
    basic = {field: arguments.pop(field) for field in (*BASIC_SETTINGS, "inherit_references") if field in arguments}
    new = NewVm(name=name, image=image, **basic, **msgspec.structs.asdict(configuration.configuration))
    return await create_vm(client, new, **arguments)


async def create_vm(
    client: "Client",
    new: NewVm,
    warn: Warn = None,
    *,
    dry_run: bool = False,
    also: Also = None,
    preferred_address: str = "",
) -> VmSpec:
    """Create a VM. Raises `VmError` or `ConfigError`.

    Without ``memory_mib`` the VM gets `DEFAULT_MEMORY_MIB`, or more if its image or firmware needs more. Without
    ``hardware`` it gets the cluster's default, and without ``cpu_model`` the best model that all hosts support.
    ``dry_run`` only checks the request.
    """
    name, pool, memory_mib = new.name, new.pool, new.memory_mib
    project = project_of(check_name(name))
    card = stored_network(new.network, project)
    inventory = with_usable_images(await read_inventory(client), await read_catalog(client), project)
    image = full_image(new.image, project, inventory.pools[pool].images if pool in inventory.pools else ())
    hosts, record = hosts_that_count(inventory), _check_image(inventory, image, pool, new.disk_bytes, project)
    configuration = with_guest_defaults(new.configuration)
    if image in record.uefi_only and configuration.firmware == "bios":
        raise UnbootableImage(
            f"the image {image!r} boots only with UEFI", hint="leave the firmware out, or choose uefi"
        )
    if image in record.uefi_only and configuration.firmware is None:
        configuration = msgspec.structs.replace(configuration, firmware="uefi")
    if memory_mib is None:
        large = _INSTALLER_MEMORY_MIB if configuration.cdrom or configuration.firmware not in (None, "bios") else 0
        large = WINDOWS_MEMORY_MIB if configuration.guest_type == "windows" else large
        of_image = (record.min_memory_mib.get(image, 0), record.default_memory_mib.get(image, 0))
        memory_mib = max(DEFAULT_MEMORY_MIB, large, *of_image)
    say = warn or (lambda _: None)
    hardware = _default_hardware(name, hosts, say) if new.hardware is None else new.hardware
    check_hardware(hardware)
    default_cpu = default_model(hosts, with_flags=hardware >= FIRST_FOR_SERVERS) if new.cpu_model is None else ""
    wanted = VmSpec(
        name=name,
        uuid=new_uuid(tallies_of(client).mac_addresses(inventory)),
        image=image,
        cpus=new.cpus,
        memory_mib=memory_mib,
        disk_bytes=new.disk_bytes,
        pool=pool,
        running=new.running,
        priority=new.priority,
        after=await check_after(client, name, new.after),
        spread=new.spread,
        near_disk=True,
        network=card.network,
        segment=card.segment,
        screen=new.screen,
        hardware=hardware,
        cpu_model=default_cpu if new.cpu_model is None else check_model(new.cpu_model, hosts),
        default_cpu_model=default_cpu,
        created_ns=time.time_ns(),
    )
    wanted = configure(wanted, configuration, images=record.images)
    for refusal in image_refusals(None, wanted, await snapshot_projects(client, None, wanted)):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    seed, usual_mib = new.cloud_init, record.default_memory_mib.get(image, 0)
    if memory_mib <= DEFAULT_MEMORY_MIB < usual_mib:
        say(f"{name} gets only {memory_mib}MiB of memory; the image {image!r} usually needs {usual_mib}MiB")
    if seed is None and configuration.guest_type != "windows" and image not in record.isos:
        entry = decode_entry((await client.get(f"{IMAGES}{pool}/{image}")).first)
        seed = CloudInit(user_data="") if entry is not None and entry.cloud_init else None
    if usual_mib and seed == CloudInit(user_data=""):
        say(f"{name} has no SSH key or password, which a cloud image needs for a login; see `plasma vm key add`")
    if usual_mib and seed is not None and not nics_of(wanted):
        say(f"{name} has no NIC; to give it one, set its network")
    return await create(
        client,
        wanted,
        seed,
        is_typed=True,
        warn=warn,
        dry_run=dry_run,
        also=also,
        preferred_address=preferred_address,
        inherits=bool(new.inherit_references),
    )


def _default_hardware(name: str, hosts: Iterable[HostRecord], say: Callable[[str], None]) -> int:
    """Return the newest version, or a lower one if the VM could otherwise not fail over to every host."""
    if (version := min([NEWEST, *(host.hardware for host in hosts)])) < NEWEST:
        advice = "" if VERSIONS[version].display_adapter else "; an image that needs a display adapter needs --screen"
        say(f"{name} gets hardware version {version}, because not every host supports version {NEWEST}{advice}")
    return version


async def create_like(
    client: "Client",
    template: VmSpec,
    name: str,
    *,
    image: str,
    volumes: Iterable[Volume],
    running: bool,
    cloud_init: CloudInit | None,
    warn: Warn = None,
    groups: Mapping[str, SecurityGroup] | None = None,
) -> VmSpec:
    """Create a VM with the settings of another, but with an identity and addresses of its own. Raises `VmError`."""
    inventory = await read_inventory(client)
    fresh = VmSpec(name=check_name(name), uuid="", image=image, running=running, created_ns=time.time_ns())
    spec = msgspec.structs.replace(
        template,
        **{field: getattr(fresh, field) for field in _NOT_COPIED},
        uuid=new_uuid(tallies_of(client).mac_addresses(inventory)),
        volumes=tuple(volumes),
        devices=for_clone(template.devices),
        segment=network_of(template.segment),
        after=tuple(first for first in template.after if first != name),
        health_check=""
        if template.health_check and parse_check(template.health_check).address
        else template.health_check,
    )
    if cloud_init is not None:
        say = warn or (lambda _: None)
        spec = with_own_addresses(spec, say)
        cloud_init = with_instance_id(seed_for_clone(cloud_init, name, say), spec.uuid)
    return await create(client, moved_to(spec, template.project), cloud_init, warn=warn, groups=groups)


async def create(
    client: "Client",
    spec: VmSpec,
    cloud_init: CloudInit | None = None,
    *,
    warn: Warn = None,
    dry_run: bool = False,
    also: Also = None,
    exempt: bool = False,
    is_typed: bool = False,
    inherits: bool = False,
    preferred_address: str = "",
    groups: Mapping[str, SecurityGroup] | None = None,
    site: SiteLink | None = None,
) -> VmSpec:
    """Store a complete spec, whose references are full names, as a new VM, and return it. Raises `VmError`.

    The root disk's image need not exist, and the caller authorises any snapshot. If the spec has an address on a
    network, the VM keeps it if it is free. For disaster recovery, ``exempt`` lifts the project's limits
    and accepts volumes whose images are gone.
    The VM joins ``groups`` in the transaction that creates it. Without an address, it tries ``preferred_address``.
    ``is_typed`` says that the user has named its networks, which are then checked for typing errors.
    Unless it ``inherits`` them or is exempt, its name must be free of a deleted VM's references.
    Its role between two sites is ``site``, because a clone or a restored VM must not inherit its original's.
    """
    name, card = check_name(spec.name), parse_nic(spec.segment)
    key, owner = records.VMS + name, records.OWNERS + name
    if has_network_settings(spec):
        spec, cloud_init = msgspec.structs.replace(spec, managed_network=True), cloud_init or CloudInit(user_data="")
    spec = msgspec.structs.replace(spec, cloud_init=digest(check_size(cloud_init)) if cloud_init is not None else "")
    spec = msgspec.structs.replace(spec, vendor_data=cloud_init is not None).with_site_link(site)
    for refusal in image_refusals(None, spec, None):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    async with in_turn(client):
        for attempt in range(ATTEMPTS):
            await back_off(attempt)
            now, warnings = await read_allocator(client, spec.project), list(seed_warnings(cloud_init, name))
            if name in now.inventory.vms:
                raise _taken(name, now.inventory.vms[name].spec)
            if not exempt:
                check_network(now, None, spec.segment, name)
                if now.hides_image(spec):
                    raise NoSuchImage(f"the pool {spec.pool!r} has no image {spec.image!r}")
            segment, txn = await allocate_address(
                client,
                name,
                network_of(spec.segment),
                card.address if card else spec.static_address or preferred_address,
            )
            wanted = now.sized(None, msgspec.structs.replace(spec, segment=segment))
            await admit(client, now, None, wanted, warnings.append, exempt=exempt)
            if not exempt:
                check_cloud_init(now, None, wanted, cloud_init)
            nics = await check_joined_networks(client, None, wanted, warnings.append, is_typed=is_typed)
            txn = join_transactions(txn, nics, now.transaction(wanted), also(wanted) if also else Txn())
            if groups:
                txn = join_transactions(txn, join_groups(await read_networks(client), wanted, groups))
            if not (inherits or exempt):
                if attempt or dry_run:
                    await refuse_vacated_name(client, name, groups or ())
                else:  # The usual creation needs no further read.
                    txn = txn.when(missing(VACATED + name))
            txn = txn.when(missing(key), missing(owner)).then(put(key, rewrite(None, wanted)))
            if cloud_init is not None:
                txn = txn.then(put(records.SEEDS + name, records.encode_record(cloud_init)))
            if dry_run or await _commit_new(client, txn, wanted):
                for warning in warnings:
                    if warn is not None:
                        warn(warning)
                break
        else:
            raise Busy(f"the creation of {name} kept conflicting with concurrent requests", hint="try again")
    return wanted if dry_run else await record_vm_request(client, "create", wanted, "creation requested")


async def _commit_new(client: "Client", txn: Txn, spec: VmSpec) -> bool:
    """Commit the transaction that creates a VM, and return False if it has met a conflict."""
    try:
        return (await client.txn(txn)).succeeded
    except OutcomeUnknown as unknown:
        with still_unknown(unknown):  # safe to retry: at most one of the two attempts can succeed
            if (await client.txn(txn)).succeeded:
                return True
            there = decode_or_none((await client.get(records.VMS + spec.name)).first, VmSpec)
        return there is not None and there.uuid == spec.uuid


def _check_image(inventory: Inventory, image: str, pool: str, disk_bytes: int, project: str) -> PoolRecord:
    """Refuse a missing or unbootable image, and return the record of its pool."""
    pools = inventory.pools
    if pool not in pools:
        hint = f"online pools: {', '.join(pools)}" if pools else "start one with `plasma pool serve`"
        raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint=hint)
    record = pools[pool]
    if image == BLANK and image not in record.image_bytes:  # An uploaded image of that name has a size.
        if not disk_bytes:
            raise NoSuchImage("a blank disk needs a size", hint="give one, such as 20GiB")
    elif (record.images and image not in record.images) or not usable_from(image, project):
        hint = f"available: {', '.join(usable_images(record.images, project))}"
        raise NoSuchImage(f"the pool {pool!r} has no image {image!r}", hint=hint)
    if image in record.unbootable:
        problem, _, hint = record.unbootable[image].partition("; ")
        raise UnbootableImage(problem, hint=hint or None)
    return record


def _taken(name: str, there: VmSpec | None) -> NameTaken:
    if there is not None and not there.deleted:
        return NameTaken(f"VM {name!r} already exists", hint=f"see `plasma vm show {name}`, or choose another name")
    return NameTaken(f"VM {name!r} is still being deleted", hint="try again in a moment, or choose another name")
