"""Computes what a project uses, and decides whether a change stays within its quotas and allowances. No I/O."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.units import format_size
from plasmacloud.control.tally import Tally
from plasmacloud.identity.project_limits import ProjectLimits
from plasmacloud.identity.projects import project_of, relative_name
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.admission import Refusal
from plasmacloud.vmc.model.adopted_images import ADOPTED
from plasmacloud.vmc.model.health_check import parse_check
from plasmacloud.vmc.model.host_devices import reserved_devices
from plasmacloud.vmc.model.image_catalog import IMAGES, CatalogEntry
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.network_names import bridge_of, is_switched, network_of, nics_of
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.references import is_named_network
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, decode_snapshots, parse_snapshot_image
from plasmacloud.vmc.model.storage_records import Copies, PoolRecord
from plasmacloud.vmc.model.trash import expires
from plasmacloud.vmc.model.vm_changes import VmChanges

PREFIXES: Final = (records.VMS, records.OWNERS, records.POOLS, records.COPIES, IMAGES)
"""The key prefixes from which a `ProjectUsage` is computed."""
_DEVICE: Final = "device:"
_WORDS: Final = {
    "vms": "VMs",
    "cpus": "vCPUs",
    "memory_mib": "memory",
    "disk_bytes": "disk space",
    "snapshot_bytes": "snapshots",
}
_FLAGS: Final = {
    "vms": "--vms",
    "cpus": "--cpus",
    "memory_mib": "--memory",
    "disk_bytes": "--disk",
    "snapshot_bytes": "--snapshots",
}


class ProjectUsage(msgspec.Struct, frozen=True, kw_only=True):
    """What counts against each quota of a project.

    Only the API reports ``bucket_bytes`` and ``backup_bytes``. The first is null while the object metadata is offline.
    """

    vms: int = 0
    cpus: int = 0
    memory_mib: int = 0
    disk_bytes: int = 0
    snapshot_bytes: int = 0
    bucket_bytes: int | None = None
    backup_bytes: int | None = None
    host_devices: dict[str, int] | msgspec.UnsetType = msgspec.UNSET


def with_image_sizes(spec: VmSpec, pool: PoolRecord | None, keep: VmSpec | None = None) -> VmSpec:
    """Return the spec with a size for each disk that is as large as its image, as far as the pool reports one.

    The disks that the spec ``keep`` has too are left as they are.
    """
    sizes, kept = pool.image_bytes if pool else {}, {volume.name for volume in keep.volumes} if keep else set()
    volumes = tuple(
        it if it.size_bytes or it.name in kept else replace(it, size_bytes=sizes.get(it.image, 0))
        for it in spec.volumes
    )
    disk_bytes = spec.disk_bytes or (0 if keep else sizes.get(spec.image, 0))
    return replace(spec, disk_bytes=disk_bytes, volumes=volumes)


def disk_bytes_of(spec: VmSpec, copies: Copies | None, pool: PoolRecord | None) -> int:
    """Return the size of all volumes of a VM. A deleted volume counts until the pool has removed it."""
    sizes = {name: size for name, size in ({"": copies.size_bytes, **copies.volumes} if copies else {}).items() if size}
    of_images = pool.image_bytes if pool else {}
    asked = [
        ("", spec.disk_bytes, spec.image),
        *((it.name, it.size_bytes, it.image) for it in spec.volumes if not it.deleted),
    ]
    for name, size_bytes, image in asked:
        sizes[name] = max(size_bytes, sizes.get(name, 0)) or of_images.get(image, 0)
    return sum(sizes.values())


def image_bytes_of(view: View, project: str) -> dict[str, int]:
    """Return the file size of each of a project's images, by catalog key."""
    found = {}
    for key, kv in view.items():
        if key.startswith(IMAGES) and project_of(key.rpartition("/")[2]) == project:
            try:
                found[key] = msgspec.json.decode(kv.value, type=CatalogEntry).size_bytes
            except msgspec.MsgspecError:
                continue
    return found


def _spec_of(inventory: Inventory, name: str) -> VmSpec | None:
    return inventory.vms[name].spec if name in inventory.vms else None


def _amounts(spec: VmSpec | None, inventory: Inventory, copies: Mapping[str, Copies]) -> dict[str, int]:
    """Return what one VM adds to each field of `ProjectUsage`, and to each host device."""
    if spec is None or spec.deleted:
        return {}
    owner = inventory.vms[spec.name].owner if spec.name in inventory.vms else None
    started = owner if owner is not None and owner.host else None
    devices = reserved_devices(spec.host_devices, started.host_devices if started else ())
    return {
        "vms": 1,
        "cpus": max(spec.cpus, started.cpus if started else 0),
        "memory_mib": max(spec.memory_mib, started.memory_mib if started else 0),
        "disk_bytes": disk_bytes_of(spec, copies.get(spec.disk), inventory.pools.get(spec.pool)),
        **{_DEVICE + name: devices.count(name) for name in devices},
    }


class UsageTally:
    """What the VMs of each project use. Only the VMs that have changed since the last call are counted again."""

    def __init__(self) -> None:
        self._changes, self._tally = VmChanges(), Tally[str]()

    def sums(self, project: str, inventory: Inventory, copies: Mapping[str, Copies]) -> Mapping[str, int]:
        for name in self._changes.advance(inventory, copies):
            amounts = _amounts(_spec_of(inventory, name), inventory, copies)
            self._tally.set(name, {(project_of(name), field): amount for field, amount in amounts.items()})
        return self._tally.sums(project)


def usage_of(
    project: str,
    inventory: Inventory,
    copies: Mapping[str, Copies],
    view: View,
    changed: Iterable[VmSpec] = (),
    tally: UsageTally | None = None,
) -> ProjectUsage:
    """Return a project's usage, as it would be with the ``changed`` specs. ``view`` has the image catalog.

    A running VM counts with the size that it was started with, if that is larger than the one for its next start.
    Snapshots count if ``view`` has them. One that is still being taken has the size of its VM's disks.
    A ``tally`` from earlier calls saves work.
    """
    snapshots = list(decode_snapshots(kv for key, kv in view.items() if key.startswith(SNAPSHOTS)))
    specs = {spec.name: spec for spec in changed if project_of(spec.name) == project}
    sums, sizes = Counter[str](), dict[str, int]()
    if tally is None or snapshots:
        specs = {name: vm.spec for name, vm in inventory.vms.items() if vm.spec and project_of(name) == project} | specs
    else:
        sums.update(tally.sums(project, inventory, copies))
        for name in specs:
            sums.subtract(_amounts(_spec_of(inventory, name), inventory, copies))
    for spec in specs.values():
        if amounts := _amounts(spec, inventory, copies):
            sums.update(amounts)
            sizes[spec.uuid] = amounts["disk_bytes"]
    snapshot_bytes = sum(
        sum(it.sizes.values()) or sizes[it.uuid]
        for it in snapshots
        if it.uuid in sizes and not (it.deleted or expires(it.name))
    )
    devices = {field.removeprefix(_DEVICE): count for field, count in (+sums).items() if field.startswith(_DEVICE)}
    return ProjectUsage(
        vms=sums["vms"],
        cpus=sums["cpus"],
        memory_mib=sums["memory_mib"],
        disk_bytes=sums["disk_bytes"] + sum(image_bytes_of(view, project).values()),
        snapshot_bytes=snapshot_bytes,
        host_devices=devices or msgspec.UNSET,
    )


def format_amount(field: str, amount: int) -> str:
    """Format a value of one of the fields of `ProjectUsage`."""
    if field in ("vms", "cpus"):
        return str(amount)
    return format_size(amount << 20 if field == "memory_mib" else amount)


def quota_refusals(project: str, limits: ProjectLimits, before: ProjectUsage, after: ProjectUsage) -> Iterator[Refusal]:
    """Yield the quotas that a change would exceed. A project that is over a quota may still use less of it."""
    for field, words in _WORDS.items():
        quota, used, wanted = getattr(limits, field), getattr(before, field), getattr(after, field)
        if quota is not None and wanted > max(used, quota):
            more, used_text, quota_text = (format_amount(field, each) for each in (wanted - used, used, quota))
            yield Refusal(
                f"the project {project} would exceed its quota for {words}: "
                f"it uses {used_text} of {quota_text}, and this request needs {more} more",
                f"free some, or ask a cluster administrator to run `plasma quota set {project} {_FLAGS[field]} ...`",
            )
    for name, wanted in (after.host_devices or {}).items():
        quota, used = limits.host_devices.get(name, 0), (before.host_devices or {}).get(name, 0)
        if wanted > max(used, quota):
            yield Refusal(
                f"the project {project} would exceed its quota for the host device {name}: it uses {used} of {quota}",
                f"a cluster administrator can run `plasma quota set {project} --host-device {name}={wanted}`",
            )


def allowance_refusals(before: VmSpec | None, spec: VmSpec, limits: ProjectLimits) -> Iterator[Refusal]:
    """Yield the settings with which a VM would reach outside its project. What it already has is not questioned."""
    project = project_of(spec.name)
    restricted, allow = project != DEFAULT_PROJECT, f"a cluster administrator can run `plasma quota set {project}"
    for network in sorted(_attachments(spec) - (_attachments(before) if before else set()) - set(limits.networks)):
        if project_of(network) != project if "@" in network else restricted:
            yield Refusal(
                f"the project {project} may not use the network {network}",
                f"use a network of the project, or {allow} --allow-network {network}`",
            )
    if restricted and spec.priority > max(limits.max_priority, before.priority if before else 0):
        problem = f"the VMs of the project {project} can have a priority of at most {limits.max_priority}"
        yield Refusal(problem, f"{allow} --max-priority {spec.priority}`")
    # Unless the first NIC is on a VM network, the host probes the address from its own network.
    from_host = spec.health_check and parse_check(spec.health_check).address and not is_switched(spec.segment)
    if restricted and from_host and not any(bridge_of(nic.network) for nic in nics_of(spec)):
        yield Refusal(f"a health check with an address needs a bridge or a first NIC on a VM network in {project}")


def _attachments(spec: VmSpec) -> set[str]:
    """Return a VM's networks as `ProjectLimits.networks` spells them."""
    names = ((network_of(nic.network), nic.vlan) for nic in nics_of(spec))
    return {relative_name(it, "") if is_named_network(it) else f"{it}/{vlan}" if vlan else it for it, vlan in names}


def new_images(before: VmSpec | None, spec: VmSpec) -> list[str]:
    """Return the images and snapshots from which a change creates volumes."""
    known = {(volume.name, volume.image) for volume in before.volumes} if before else set()
    volumes = [it.image for it in spec.volumes if it.image and not it.deleted and (it.name, it.image) not in known]
    return volumes if before else [spec.image, *volumes]


def image_refusals(before: VmSpec | None, spec: VmSpec, snapshots: Mapping[str, str] | None) -> Iterator[Refusal]:
    """Yield the images and snapshots that belong to another project, without telling whether they exist.

    ``snapshots`` has the project of each snapshot by ID, and is None if the caller has authorised the snapshots.
    """
    project = project_of(spec.name)
    for image in new_images(before, spec):
        if (snapshot := parse_snapshot_image(image)) is not None:
            if snapshots is not None and snapshots.get(snapshot[0]) != project:
                yield Refusal(f"the project {project} has no snapshot with the ID {snapshot[0]}")
        elif image.startswith(ADOPTED):
            if snapshots is not None:
                yield Refusal(
                    f"there is no image {image!r}", "an administrator adopts RBD images with `plasma vm import`"
                )
        elif project_of(image) not in (project, DEFAULT_PROJECT):
            problem = f"a VM of the project {project} cannot use the image {image!r}"
            yield Refusal(problem, f"use an image of its own project, or a shared one of the project {DEFAULT_PROJECT}")
