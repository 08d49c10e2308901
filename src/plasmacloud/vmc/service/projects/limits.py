"""Shows and sets the quotas and allowances of projects."""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET, UnsetType

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.validation import convert
from plasmacloud.client import OutcomeUnknown, put, still_unknown
from plasmacloud.client.mirror import read_prefixes
from plasmacloud.common.network_model.addresses import ATTEMPTS, back_off
from plasmacloud.common.network_model.errors import InvalidNetwork
from plasmacloud.common.network_model.validation import check_name
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.project_limits import (
    LIMITS,
    PREFIX,
    DeviceCount,
    Priority,
    ProjectLimits,
    Quota,
    claim,
    limits_in,
    parse_uplink_range,
)
from plasmacloud.identity.projects import check_project, relative_name
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.vmc.model import quotas
from plasmacloud.vmc.model.devices import MAX_VLAN
from plasmacloud.vmc.model.host_devices import check_device_name
from plasmacloud.vmc.model.inventory import InventoryReader, View
from plasmacloud.vmc.model.network_names import bridge_of, stored
from plasmacloud.vmc.model.quotas import ProjectUsage
from plasmacloud.vmc.model.references import is_named_network
from plasmacloud.vmc.model.replica_status import replica_status_in
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.service.vms import Busy

if TYPE_CHECKING:
    from plasmacloud.client import Client

_MAX_ALLOWANCES: Final = 256


class ProjectQuota(msgspec.Struct, frozen=True, kw_only=True):
    """A project's limits, and what it uses now."""

    project: str
    limits: ProjectLimits
    usage: ProjectUsage


class LimitsChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change to a project's limits. What is omitted stays, and a quota of null is unlimited.

    ``networks`` and ``uplink_addresses`` replace their lists; the fields that begin with allow and deny edit them.
    ``host_devices`` changes only the quotas that it names.
    """

    vms: Quota | UnsetType = UNSET
    cpus: Quota | UnsetType = UNSET
    memory_mib: Quota | UnsetType = UNSET
    disk_bytes: Quota | UnsetType = UNSET
    snapshot_bytes: Quota | UnsetType = UNSET
    bucket_bytes: Quota | UnsetType = UNSET
    backup_bytes: Quota | UnsetType = UNSET
    networks: tuple[str, ...] | UnsetType = UNSET
    uplink_addresses: tuple[str, ...] | UnsetType = UNSET
    max_priority: Priority | UnsetType = UNSET
    host_devices: dict[str, DeviceCount] | UnsetType = UNSET
    allow_networks: tuple[str, ...] = ()
    deny_networks: tuple[str, ...] = ()
    allow_addresses: tuple[str, ...] = ()
    deny_addresses: tuple[str, ...] = ()

    def applied_to(self, limits: ProjectLimits) -> ProjectLimits:
        """Return the changed limits. Raises `ConfigError`."""
        given = {
            field: it for field in ProjectLimits.__struct_fields__ if (it := getattr(self, field, UNSET)) is not UNSET
        }
        devices = sorted((limits.host_devices | (self.host_devices or {})).items())
        given["host_devices"] = {check_device_name(name): count for name, count in devices if count}
        following = tuple(field for field in limits.follow_disk if field not in given)
        given |= dict.fromkeys(following, given.get("disk_bytes", limits.disk_bytes))
        limits = msgspec.structs.replace(limits, **given, follow_disk=following)
        networks = _edited(limits.networks, self.allow_networks, self.deny_networks, normalized_network)
        ranges = _edited(limits.uplink_addresses, self.allow_addresses, self.deny_addresses, normalized_uplink_range)
        return msgspec.structs.replace(limits, networks=networks, uplink_addresses=ranges)


def _edited(
    entries: tuple[str, ...], allow: tuple[str, ...], deny: tuple[str, ...], normalized: Callable[[str], str]
) -> tuple[str, ...]:
    present, denied = set(map(normalized, (*entries, *allow))), set(map(normalized, deny))
    for entry in sorted(denied - present):  # A typing mistake must not look like a withdrawn permission.
        raise ConfigError(f"{entry} is not among the allowances", hint=f"they are: {', '.join(entries) or 'none'}")
    return tuple(present - denied)


async def list_quotas(client: "Client", actor: Actor = UNRESTRICTED) -> list[ProjectQuota]:
    """Return the quotas of all projects that the actor may read, sorted by name. Raises `ProjectError`."""
    view = await _read(client)
    names = {DEFAULT_PROJECT, *(key.removeprefix(PROJECTS) for key in view if key.startswith(PROJECTS))}
    return _quotas(view, sorted(name for name in names if actor.may_in("quota.read", name)))


async def read_quota(client: "Client", project: str) -> ProjectQuota:
    """Return the quota of one project. Raises `ProjectError`."""
    return _quotas(await _read(client), [project])[0]


async def change_limits(client: "Client", project: str, edit: Callable[[ProjectLimits], ProjectLimits]) -> ProjectQuota:
    """Apply ``edit`` to a project's limits; it may be called more than once. Raises `PlasmaError`.

    Lower limits take nothing away: they refuse only further growth and new attachments.
    """
    check_project(project)
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        view = await _read(client)
        limits = _normalized(edit(limits_in(view, project)))
        if project == DEFAULT_PROJECT and limits.bucket_bytes is not None:
            raise ConfigError("the project default cannot have a bucket quota", hint="set a quota on each bucket")
        txn = claim(view, project, exclusive=False).then(
            put(LIMITS + project, rewrite(view.get(LIMITS + project), limits))
        )
        try:
            succeeded = (await client.txn(txn)).succeeded
        except OutcomeUnknown as unknown:
            with still_unknown(unknown):  # safe to retry: at most one of the two attempts can succeed
                succeeded = (await client.txn(txn)).succeeded or (await read_quota(client, project)).limits == limits
        if succeeded:
            return msgspec.structs.replace(_quotas(view, [project])[0], limits=limits)
    raise Busy(f"the change to the limits of {project} kept conflicting with concurrent changes", hint="try again")


def normalized_network(text: str) -> str:
    """Return an entry of `ProjectLimits.networks` in its stored form. Raises `ConfigError`."""
    network, slash, vlan = text.partition("/")
    stored(network)
    valid_vlan = bridge_of(network) and re.fullmatch(r"[1-9][0-9]{0,3}", vlan) and int(vlan) <= MAX_VLAN
    if network == "none" or (slash and not valid_vlan):
        hint = f"use user, bridge:NAME, bridge:NAME/VLAN with a VLAN from 1 to {MAX_VLAN}, or NETWORK@PROJECT"
        raise ConfigError(f"{text!r} is not a network that can be allowed", hint=hint)
    return relative_name(network, "") if is_named_network(network) else text


def normalized_uplink_range(text: str) -> str:
    """Return an entry of `ProjectLimits.uplink_addresses` in its stored form. Raises `ConfigError`."""
    try:
        uplink, addresses = parse_uplink_range(text)
        check_name(uplink)
    except (ValueError, InvalidNetwork) as error:
        hint = "write it like 203.0.113.16/28, or with the uplink's name like public:203.0.113.16/28"
        raise ConfigError(f"{text!r} is not a range of uplink addresses: {error}", hint=hint) from None
    return f"{uplink}:{addresses}"


def _normalized(limits: ProjectLimits) -> ProjectLimits:
    limits = convert(msgspec.to_builtins(limits), ProjectLimits)
    networks = tuple(sorted(set(map(normalized_network, limits.networks))))
    ranges = tuple(sorted(set(map(normalized_uplink_range, limits.uplink_addresses))))
    if max(len(networks), len(ranges)) > _MAX_ALLOWANCES:
        raise ConfigError(f"a project can be allowed at most {_MAX_ALLOWANCES} networks and as many address ranges")
    if len(limits.host_devices) > _MAX_ALLOWANCES:
        raise ConfigError(f"a project can have quotas for at most {_MAX_ALLOWANCES} names of host devices")
    return msgspec.structs.replace(limits, networks=networks, uplink_addresses=ranges)


def _quotas(view: View, projects: list[str]) -> list[ProjectQuota]:
    inventory, copies = InventoryReader().read(view), replica_status_in(view).copies
    return [
        ProjectQuota(project=name, limits=limits_in(view, name), usage=quotas.usage_of(name, inventory, copies, view))
        for name in projects
    ]


async def _read(client: "Client") -> View:
    return await read_prefixes(client, *quotas.PREFIXES, SNAPSHOTS, PREFIX, PROJECTS)
