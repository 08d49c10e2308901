"""Decides whether the cluster has the images and the firmware that a new or changed VM needs."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from plasmacloud.base.units import format_size
from plasmacloud.identity.projects import short_name, usable_from
from plasmacloud.vmc.model.devices import CD_PREFIX, Devices
from plasmacloud.vmc.model.hardware import FIRST_WITH_HOT_PLUG, has_hot_plug
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.network_names import network_of, nics_of
from plasmacloud.vmc.model.records import HostRecord, VmSpec
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.model.storage_records import PoolRecord

BLANK: Final = "blank"
"""The image name for an empty root disk."""
MIN_UEFI_MEMORY_MIB: Final = 128
MAX_VOLUMES: Final = 64
MAX_DEPENDENCIES: Final = 256
MAX_TEXT_CHARS: Final = 255

_PACKAGES: Final = {"uefi": "ovmf", "uefi-secure": "ovmf", "tpm": "swtpm"}


class Refusal(NamedTuple):
    """Why a spec cannot be stored, and what to do."""

    problem: str
    hint: str | None = None


def hosts_that_count(inventory: Inventory) -> list[HostRecord]:
    """Return the live hosts. Those that are down may never return, so they count only if all are."""
    hosts = inventory.hosts.values()
    return [host.record for host in [it for it in hosts if it.lease is not None] or hosts if host.record is not None]


def refusals(
    before: VmSpec | None, spec: VmSpec, inventory: Inventory, *, needs_images: bool = True
) -> Iterator[Refusal]:
    """Yield the reasons against a change. ``before`` is None for a new VM. What stays as it is, is not questioned.

    Without ``needs_images``, the pool may lack the images of the volumes, as when these already exist.
    """
    hosts, name = hosts_that_count(inventory), spec.name
    old = before or VmSpec(name=name, uuid=spec.uuid, image=spec.image, disk_bytes=spec.disk_bytes, memory_mib=1 << 30)
    new_devices = spec.devices not in (old.devices, Devices()) or spec.health_check not in (old.health_check, "")
    yield from _version_refusals(spec)
    downgraded = spec.hardware != old.hardware and (spec.devices != Devices() or spec.health_check)
    if (new_devices or downgraded) and not has_hot_plug(spec.hardware):
        upgrade = f"run `plasma vm set {name} --hardware {FIRST_WITH_HOT_PLUG}` and restart it"
        hint = None if before else "choose the version with --hardware"
        yield Refusal(
            f"the devices of {name} need hardware version {FIRST_WITH_HOT_PLUG}, but it would have {spec.hardware}",
            upgrade if before is not None and not has_hot_plug(before.hardware) else hint,
        )
    for feature in set(spec.devices.features) - set(old.devices.features):
        if hosts and not any(feature in host.features for host in hosts):
            yield Refusal(f"no host provides {feature}", f"install the package {_PACKAGES[feature]} on the hosts")
    if spec.devices.firmware != "bios" and spec.memory_mib < MIN_UEFI_MEMORY_MIB:
        yield Refusal(
            f"UEFI does not start with {spec.memory_mib}MiB of memory", f"give {name} at least {MIN_UEFI_MEMORY_MIB}MiB"
        )
    if (pool := inventory.pools.get(spec.pool)) is not None:
        if needs_images:
            yield from _image_refusals(old, spec, pool)
        yield from _memory_refusals(old, spec, pool)
        if before is not None or not is_copy(spec):  # A backup must be restorable in any pool.
            yield from unsupported(pool, *sorted(_pool_features(spec) - _pool_features(old)))
    yield from _mac_refusals(old, spec, inventory)


def unsupported(pool: PoolRecord | None, *features: str) -> Iterator[Refusal]:
    """Yield a refusal for each of these `OPTIONAL_FEATURES` that a pool lacks."""
    for feature in features:
        if pool is not None and feature in pool.unsupported:
            hint = "its storage system places, checks and repairs the replicas by itself"
            yield Refusal(f"the pool {pool.name!r} does not support `{feature}`", hint)


def _pool_features(spec: VmSpec) -> set[str]:
    settings = {"replicas": spec.replicas, "local-disk": spec.local_disk, "disk-class": spec.drive_classes}
    return {name for name, value in settings.items() if value}


def _version_refusals(spec: VmSpec) -> Iterator[Refusal]:
    for setting, version in spec.devices.beyond(spec.hardware):
        yield Refusal(
            f"{setting} needs hardware version {version}, but {spec.name} would have {spec.hardware}",
            f"choose the version with --hardware {version}; a running VM gets it at its next start",
        )
    if spec.devices.driver_cdrom and spec.devices.guest_type != "windows":
        yield Refusal("only Windows guests have a drive for a driver CD", "use the first CD drive instead")


def bound_refusals(before: VmSpec | None, spec: VmSpec) -> Iterator[Refusal]:
    """Yield the fields that grow beyond their limits."""
    for field, limit, unit in (
        ("volumes", MAX_VOLUMES, "further disks, including detached ones"),
        ("after", MAX_DEPENDENCIES, "start dependencies"),
        ("spread", MAX_TEXT_CHARS, "characters in its anti-affinity group"),
        ("health_check", MAX_TEXT_CHARS, "characters in its health check"),
    ):
        if len(getattr(spec, field)) > max(limit, len(getattr(before, field, ()))):
            yield Refusal(f"a VM can have at most {limit} {unit}")
    known = _images_of(before) if before else set()
    if any(len(image) > MAX_TEXT_CHARS for image in _images_of(spec) - known):
        yield Refusal(f"a reference to an image can have at most {MAX_TEXT_CHARS} characters")


def _images_of(spec: VmSpec) -> set[str]:
    return {spec.image, *(volume.image for volume in spec.volumes)}


def selector_refusals(before: VmSpec | None, spec: VmSpec, inventory: Inventory) -> Iterator[Refusal]:
    """Yield a refusal for each new entry of the required or preferred hosts that matches no host, alive or not."""
    for field, verb in (("hosts", "requires"), ("prefer_hosts", "prefers")):
        for selector in getattr(spec, field):
            is_new = selector not in getattr(before, field, ())
            if is_new and not any(inventory.is_among(host, [selector]) for host in inventory.hosts):
                hint = f"set --{field.replace('_', '-')} to existing hosts, as HOST, zone:ZONE or tag:TAG"
                yield Refusal(f"{spec.name} {verb} {selector!r}, which matches no host", hint)


def host_refusals(before: VmSpec | None, spec: VmSpec, inventory: Inventory) -> Iterator[Refusal]:
    """Yield a refusal if a new or enlarged VM would fit no host, not even an empty one or one that is down."""
    hosts = [host.record for host in inventory.hosts.values() if host.record is not None]
    wanted = Counter(spec.host_devices)
    is_new = before is None or before.host_devices != spec.host_devices
    if wanted and is_new and not any(wanted <= Counter(host.devices) for host in hosts):
        names = ", ".join(sorted({name for host in hosts for name in host.devices})) or "none"
        yield Refusal(f"no host has the devices {','.join(spec.host_devices)}", f"the hosts' devices are: {names}")
    grows = before is None or spec.cpus > before.cpus or spec.memory_mib > before.memory_mib
    if grows and hosts and not any(spec.cpus <= it.cpus and spec.memory_mib <= it.memory_mib for it in hosts):
        largest = max(hosts, key=lambda host: host.memory_mib)
        yield Refusal(
            f"no host is large enough for {spec.cpus} vCPUs and {spec.memory_mib} MiB of memory",
            f"the largest has {largest.cpus} CPUs and {largest.memory_mib} MiB",
        )


def disk_refusals(before: VmSpec | None, spec: VmSpec, pool: PoolRecord | None) -> Iterator[Refusal]:
    """Yield the new disks that are smaller than their images, and so could never be created."""
    known = {volume.name for volume in before.volumes} if before else set()
    disks = [(it.image, it.size_bytes) for it in spec.volumes if it.name not in known]
    for image, size_bytes in disks if before else [(spec.image, spec.disk_bytes), *disks]:
        if pool is not None and 0 < size_bytes < (needed := pool.image_bytes.get(image, 0)):
            problem = f"a disk of {format_size(size_bytes)} is smaller than its image {image!r}"
            yield Refusal(problem, f"give it at least {format_size(needed)}")


def usable_images(images: Iterable[str], project: str) -> list[str]:
    """Return the names under which a project can use images."""
    return list(dict.fromkeys(short_name(image) for image in images if usable_from(image, project)))


def _image_refusals(old: VmSpec, spec: VmSpec, pool: PoolRecord) -> Iterator[Refusal]:
    known = {(volume.name, volume.image) for volume in old.volumes}
    for volume in spec.volumes:
        from_image = volume.image and not volume.deleted and ":" not in volume.image  # Clones name a snapshot.
        if from_image and (volume.name, volume.image) not in known and pool.images and volume.image not in pool.images:
            choices = usable_images(pool.isos if volume.name.startswith(CD_PREFIX) else pool.images, spec.project)
            hint = f"available: {', '.join(choices)}" if choices else "import it with `plasma image import`"
            yield Refusal(f"the pool {pool.name!r} has no image {volume.image!r}", hint)


def _memory_refusals(old: VmSpec, spec: VmSpec, pool: PoolRecord) -> Iterator[Refusal]:
    if spec.memory_mib < min(old.memory_mib, needed := pool.min_memory_mib.get(spec.image, 0)):
        problem = f"the image {spec.image!r} does not boot with {spec.memory_mib}MiB of memory"
        yield Refusal(problem, f"give {spec.name} at least {needed}MiB")


def _mac_refusals(old: VmSpec, spec: VmSpec, inventory: Inventory) -> Iterator[Refusal]:
    had = {(nic.mac, network_of(nic.network)) for nic in nics_of(old)}
    fixed = {nic.mac for nic in nics_of(spec) if nic.mac and (nic.mac, network_of(nic.network)) not in had}
    if not fixed:
        return
    networks = {network_of(nic.network) for nic in nics_of(spec)} - {"user"}
    for other in (vm.spec for vm in inventory.vms.values() if vm.spec and vm.name != spec.name):
        # Another project's VM matters only on a network that both use, and is not named.
        own = other.project == spec.project
        nics = [nic for nic in nics_of(other) if not other.deleted and (own or network_of(nic.network) in networks)]
        for mac in fixed & {nic.mac_address(other.uuid) for nic in nics}:
            yield Refusal(
                f"{other.name if own else 'another VM'} already has the MAC address {mac}",
                "choose another address, or import the VM with --new-identity",
            )
