"""The quotas and allowances of a project, and the transaction that every allocation in a project includes.

::

    /plasmacloud/projects/v1/limits/PROJECT        `ProjectLimits`   cluster administrators
    /plasmacloud/projects/v1/allocations/PROJECT   empty             every request that gives the project an object

Usage is never stored. A request computes it from the objects, and commits only if the project's allocation key is
unchanged since that read. Two concurrent requests therefore cannot both take the last share of a quota. The deletion
of a project compares the same key, so it cannot overlook an object that is being created.
"""

from collections.abc import Callable, Mapping
from ipaddress import IPv4Network
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import KeyValue, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS

PREFIX: Final = store_keys.PROJECTS
LIMITS: Final = PREFIX + "limits/"
ALLOCATIONS: Final = PREFIX + "allocations/"
DEFAULT_UPLINK: Final = "public"

Quota = Annotated[int, Meta(ge=0, le=1 << 62)] | None
DeviceCount = Annotated[int, Meta(ge=0, le=1 << 20)]
Priority = Annotated[int, Meta(ge=0, le=100)]


class ProjectError(PlasmaError):
    """A project does not exist, or its limits cannot be read. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


class ProjectLimits(msgspec.Struct, frozen=True, kw_only=True):
    """What a project may use. A quota of null is unlimited, and stopped VMs count like running ones.

    ``disk_bytes`` covers the full size of every disk, once regardless of its replicas, and the files of the project's
    images. ``snapshot_bytes`` covers the full size of the disks in every snapshot, and ``bucket_bytes`` all objects.
    ``backup_bytes`` covers the backups that members request. ``host_devices`` has a quota for each name of a host
    device, and any other name has a quota of 0.
    The other settings do not restrict the project ``default``, which may use all shared infrastructure.

    ``networks``: what VMs may attach to outside the project: ``user``, ``bridge:NAME`` (untagged), ``bridge:NAME/VLAN``
    or another project's network as ``NAME@PROJECT``. ``uplink_addresses``: the addresses that routers, floating
    addresses and load balancers may take, as ``UPLINK:CIDR``. ``max_priority``: the highest priority of its VMs.
    ``follow_disk``: the quotas that are kept equal to ``disk_bytes``, because they have not been set themselves.
    """

    vms: Quota = None
    cpus: Quota = None
    memory_mib: Quota = None
    disk_bytes: Quota = None
    snapshot_bytes: Quota = None
    bucket_bytes: Quota = None
    backup_bytes: Quota = None
    host_devices: dict[str, DeviceCount] = {}
    networks: tuple[str, ...] = ()
    uplink_addresses: tuple[str, ...] = ()
    max_priority: Priority = 0
    follow_disk: tuple[Literal["snapshot_bytes", "bucket_bytes", "backup_bytes"], ...] = ()

    @property
    def has_quota(self) -> bool:
        quotas = (self.vms, self.cpus, self.memory_mib, self.disk_bytes)
        return bool(self.host_devices) or any(quota is not None for quota in quotas)


def parse_uplink_range(text: str) -> tuple[str, IPv4Network]:
    """Split ``UPLINK:CIDR``, in which the uplink is optional. Raises `ValueError`."""
    uplink, _, addresses = text.rpartition(":")
    return uplink or DEFAULT_UPLINK, IPv4Network(addresses)


def keys_of(project: str) -> tuple[str, ...]:
    """Return the keys that `limits_in` and `claim` need in their view."""
    own = (LIMITS + project, ALLOCATIONS + project)
    return own if project == DEFAULT_PROJECT else (*own, PROJECTS + project)


def limits_in(view: Mapping[str, KeyValue], project: str) -> ProjectLimits:
    """Return a project's limits. Raises `ProjectError`."""
    if project != DEFAULT_PROJECT and PROJECTS + project not in view:
        raise ProjectError(
            f"there is no project {project!r}", hint=f"create it with `plasma iam project create {project}`"
        )
    stored = view.get(LIMITS + project)
    try:
        if stored is not None:
            return msgspec.json.decode(stored.value, type=ProjectLimits)
        if project == DEFAULT_PROJECT:  # Its buckets cannot have a quota.
            return ProjectLimits(follow_disk=("snapshot_bytes", "backup_bytes"))
        return ProjectLimits(follow_disk=("snapshot_bytes", "bucket_bytes", "backup_bytes"))
    except (msgspec.MsgspecError, UnicodeError) as error:
        hint = f"delete the record with `plasma kv delete {LIMITS}{project}`, and set them again"
        raise ProjectError(f"the limits of the project {project} cannot be read: {error}", hint=hint) from None


def claim(view: Mapping[str, KeyValue], project: str, *, exclusive: bool) -> Txn:
    """Return the transaction that records an allocation, if the project and its limits are as in ``view``.

    With ``exclusive``, it also fails if another allocation has happened since.
    """
    keys = [key for key in keys_of(project) if exclusive or key != ALLOCATIONS + project]
    txn = Txn().when(*(mod_revision(key) == (view[key].mod_revision if key in view else 0) for key in keys))
    return txn.then(put(ALLOCATIONS + project, b"")) if exclusive or project != DEFAULT_PROJECT else txn


def withdraw_networks(view: Mapping[str, KeyValue], is_deleted: Callable[[str], bool]) -> Txn:
    """Return the transaction that removes deleted networks, given as ``NAME@PROJECT``, from the limits in ``view``."""
    txn = Txn()
    for key, stored in view.items():
        if not key.startswith(LIMITS):
            continue
        if (limits := decode_or_none(stored, ProjectLimits)) is None:
            continue  # Unreadable limits allow nothing.
        kept = tuple(network for network in limits.networks if "@" not in network or not is_deleted(network))
        if kept != limits.networks:
            record = rewrite(stored, msgspec.structs.replace(limits, networks=kept))
            txn = txn.when(mod_revision(key) == stored.mod_revision).then(put(key, record))
    return txn
