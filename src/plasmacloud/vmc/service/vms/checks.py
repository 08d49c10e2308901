"""The checks that creating and changing a VM have in common."""

import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Txn
from plasmacloud.common.network_model.addresses import Allocation, allocate
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.control.cluster_level import require
from plasmacloud.identity.projects import PROJECT_PATTERN, PROJECT_RULE, is_full_name, project_of, qualify, short_name
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.admission import (
    bound_refusals,
    disk_refusals,
    host_refusals,
    hosts_that_count,
    refusals,
    selector_refusals,
    unsupported,
)
from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.guest_network import check_network_settings, network_settings
from plasmacloud.vmc.model.hardware import NEWEST, OLDEST, VERSIONS
from plasmacloud.vmc.model.hardware_changes import renaming_warnings
from plasmacloud.vmc.model.network_names import StoredNetwork, is_switched, network_of, stored
from plasmacloud.vmc.model.network_warnings import network_warnings
from plasmacloud.vmc.model.quotas import allowance_refusals
from plasmacloud.vmc.model.records import MAX_FULL_NAME, CloudInit, VmSpec
from plasmacloud.vmc.model.references import full_network, is_named_network
from plasmacloud.vmc.model.settings import Configuration
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service.pool_capacity import PoolFull, judge_capacity
from plasmacloud.vmc.service.projects.allocation import Allocator
from plasmacloud.vmc.service.tallies import tallies_of
from plasmacloud.vmc.service.vms.errors import (
    BadName,
    NotAllowedInProject,
    QuotaExceeded,
    TooLarge,
    VmError,
    no_such_vm,
)
from plasmacloud.vmc.service.vms.reads import read_address_space, read_inventory

if TYPE_CHECKING:
    from plasmacloud.client import Client

UNCHANGED: Final = Configuration()
_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")

Warn = Callable[[str], None] | None
"""Receives warnings about a request that is accepted."""


def check_name(name: str) -> str:
    """Return ``name`` if it is a valid full name of a VM, which is also usable as a file and process name."""
    if is_full_name(name, _NAME) and len(name) <= MAX_FULL_NAME:
        return name
    hint = "use up to 40 lower-case letters, digits and hyphens, with a letter or digit at both ends"
    if _NAME.fullmatch(short_name(name)):
        if not re.fullmatch(PROJECT_PATTERN, project := project_of(name)) and "@" not in project:
            raise BadName(f"the project {project!r} cannot hold VMs", hint=f"its name must have {PROJECT_RULE}")
        hint = f"write NAME@PROJECT in up to {MAX_FULL_NAME} characters, or only NAME in the project default"
    elif _NAME.fullmatch(label := name.lower().partition(".")[0].replace("_", "-")):
        hint += f", such as {label}"
    raise BadName(f"{name!r} is not a valid VM name", hint=hint)


def stored_network(network: str, project: str) -> StoredNetwork:
    stored(network)  # An error quotes the name as it was given.
    return stored(full_network(network, project))


def check_network(now: Allocator, before: VmSpec | None, segment: str, name: str = "") -> None:
    """Refuse a first NIC on another project's network."""
    if is_named_network(network_of(segment)):
        bare = VmSpec(name=before.name if before else name, uuid="", image="", segment=segment)
        for refusal in allowance_refusals(before, bare, now.limits):
            raise NotAllowedInProject(refusal.problem, hint=refusal.hint)


async def admit(
    client: "Client",
    now: Allocator,
    before: VmSpec | None,
    spec: VmSpec,
    warn: Warn,
    *,
    exempt: bool = False,
) -> None:
    """Refuse a spec that the project may not have or the cluster cannot provide. Raises `VmError` or `ConfigError`."""
    for refusal in () if exempt else bound_refusals(before, spec):
        raise VmError(refusal.problem, hint=refusal.hint)
    configure(spec, UNCHANGED)  # Some checks depend on the kind of network, which is known only now.
    if _has_limits(spec) and not (before and _has_limits(before)):
        await require(client, "vm-limits")  # A host of the previous release would ignore them.
    for refusal in () if exempt else allowance_refusals(before, spec, now.limits):
        raise NotAllowedInProject(refusal.problem, hint=refusal.hint)
    for refusal in refusals(before, spec, now.inventory, needs_images=not exempt):
        raise VmError(refusal.problem, hint=refusal.hint)
    for refusal in () if exempt else (*now.quota_refusals([spec]), *now.size_refusals(before, spec)):
        raise QuotaExceeded(refusal.problem, hint=refusal.hint)
    _check_selectors(now, before, spec, warn, is_inherited=exempt or (before is None and is_copy(spec)))
    for refusal in host_refusals(before, spec, now.inventory):
        if spec.running and not exempt:
            raise TooLarge(refusal.problem, hint=refusal.hint)
        if warn is not None and not spec.running:
            warn(f"{spec.name} cannot start yet: {refusal.problem}; {refusal.hint}")
    if not exempt:
        for refusal in disk_refusals(before, spec, now.inventory.pools.get(spec.pool)):
            raise VmError(refusal.problem, hint=refusal.hint)
    try:
        about_networks = network_warnings(before, spec, hosts_that_count(now.inventory))
        about_capacity = judge_capacity(now.placement, [spec], tallies_of(client).disks)
        for warning in (*about_capacity, *about_networks, *renaming_warnings(before, spec)):
            if warn is not None:
                warn(warning)
    except PoolFull as error:
        raise VmError(str(error), hint=error.hint) from error


def _has_limits(spec: VmSpec) -> bool:
    return bool(spec.devices.cpu_limit or spec.devices.net_limit_mbit)


def _check_selectors(now: Allocator, before: VmSpec | None, spec: VmSpec, warn: Warn, *, is_inherited: bool) -> None:
    """Refuse hosts that do not exist. A clone or a restored VM keeps them, with a warning."""
    for refusal in selector_refusals(before, spec, now.inventory):
        if not is_inherited:
            raise VmError(refusal.problem, hint=refusal.hint)
        if warn is not None:
            warn(f"{refusal.problem}; {refusal.hint}")


def check_cloud_init(now: Allocator, before: VmSpec | None, spec: VmSpec, seed: CloudInit | None) -> None:
    """Refuse address and login options that contradict other settings."""

    def relevant(vm: VmSpec) -> object:
        return network_settings(vm), vm.network, vm.segment, vm.devices.vlan, vm.cloud_init

    if before is not None and relevant(before) == relevant(spec):
        return
    check_network_settings(spec, seed, (vm.spec for vm in now.inventory.vms.values() if vm.spec))


async def check_pool_supports(client: "Client", pool: str, feature: str) -> None:
    """Raise `VmError` if a pool lacks one of the `OPTIONAL_FEATURES`."""
    stored_pool = (await client.get(records.POOLS + pool)).first
    for refusal in unsupported(decode_or_none(stored_pool, PoolRecord), feature):
        raise VmError(refusal.problem, hint=refusal.hint)


def check_hardware(version: int) -> int:
    if version not in VERSIONS:
        raise VmError(f"there is no hardware version {version}", hint=f"this release supports {OLDEST} to {NEWEST}")
    return version


async def allocate_address(client: "Client", vm: str, segment: str, preferred: str = "") -> Allocation:
    """Allocate an address if ``segment`` names a network with a subnet."""
    try:
        return (
            allocate(await read_address_space(client), tallies_of(client).networks, vm, segment, preferred)
            if is_switched(segment)
            else Allocation(segment, Txn())
        )
    except NetworkError as error:
        raise VmError(str(error), hint=error.hint) from error


async def check_after(client: "Client", name: str, after: Iterable[str]) -> tuple[str, ...]:
    """Validate and deduplicate start dependencies. A new one must exist now, but may safely be deleted later."""
    names = tuple(dict.fromkeys(qualify(each, project_of(name)) for each in after))
    for each in names:
        if project_of(each) != project_of(name):
            raise NotAllowedInProject(f"{name} cannot be started after {each}, which is not in its project")
    if name in names:
        raise VmError(f"{name} cannot be started after itself")
    vms = (await read_inventory(client)).vms if names else {}
    before = spec.after if name in vms and (spec := vms[name].spec) else ()
    for each in names:
        if each not in before and not (each in vms and (vms[each].spec or vms[each].illegible)):
            raise no_such_vm(each, [it.name for it in vms.values() if it.spec or it.illegible])
    return names
