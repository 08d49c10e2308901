"""The choices that forms offer, taken from what the user can see."""

import contextlib
import re
from collections import Counter

import msgspec

from plasmacloud.backup.catalog.entries import BY_FOLDER, Entry
from plasmacloud.common.network_model.errors import NetworkError
from plasmacloud.console.web.forms.model import PROJECT, Values
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.guests import linux
from plasmacloud.identity.projects import project_of, relative_name, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE, GROUP
from plasmacloud.vmc.model.admission import hosts_that_count
from plasmacloud.vmc.model.network_names import requested_network
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.references import is_named_network
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot, decode_snapshots
from plasmacloud.vmc.model.trash import deleted_disk
from plasmacloud.vmc.service.image_sharing import with_usable_images
from plasmacloud.vmc.storage.shared.images.provisioning import BUILT_IN

BLANK = "blank"
LAB_IMAGE = "caller"
"""A built-in guest that only the lab's network scenarios use."""


def _project(scene: PageContext, values: Values) -> str:
    """Return the project of the VM that a form creates or acts on."""
    return values.get(PROJECT) or project_of(values.get("vm") or values.get("name", ""))


def _images(scene: PageContext, values: Values, *, iso: bool) -> list[str]:
    pools = with_usable_images(scene.snapshot.inventory, scene.view, _project(scene, values)).pools.values()
    return sorted({short_name(name) for pool in pools for name in pool.images if (name in pool.isos) == iso})


def _specs(scene: PageContext, values: Values) -> list[VmSpec]:
    project = _project(scene, values)
    return [vm.spec for vm in scene.snapshot.inventory.vms.values() if vm.spec and vm.spec.project == project]


def has_own_images(scene: PageContext) -> bool:
    return any({*pool.images} - {*BUILT_IN, BLANK, linux.IMAGE} for pool in scene.snapshot.inventory.pools.values())


def disk_images(scene: PageContext, values: Values) -> list[str]:
    """Return the uploaded images, followed by the built-in ones."""
    images = {*_images(scene, values, iso=False), BLANK} - {LAB_IMAGE}
    return sorted(images, key=lambda name: (name in BUILT_IN, name in (BLANK, linux.IMAGE), name))


def suggested_image(scene: PageContext, values: Values) -> str:
    """Return the bootable image that the project uses most. Without an uploaded one, it is the built-in Linux."""
    unbootable = {short_name(name) for pool in scene.snapshot.inventory.pools.values() for name in pool.unbootable}
    images = [name for name in disk_images(scene, values) if name not in (*BUILT_IN, BLANK, *unbootable)]
    uses = Counter(short_name(spec.declared_image) for spec in _specs(scene, values))
    return max(images, key=lambda name: (name != linux.IMAGE, uses[name]), default=BLANK)


def isos(scene: PageContext, values: Values) -> list[str]:
    return _images(scene, values, iso=True)


def vms(scene: PageContext, _values: Values) -> list[str]:
    return list(scene.snapshot.inventory.vms)


def entries_of_deleted_vms(scene: PageContext) -> dict[str, list[Entry]]:
    """Return the catalogue's entries of the VMs that no longer exist, by identity, to those who see all projects."""
    current = {"", *(vm.spec.uuid for vm in scene.snapshot.inventory.vms.values() if vm.spec is not None)}
    deleted: dict[str, list[Entry]] = {}
    for key in scene.view if scene.may_in("cluster.admin", EVERYWHERE) else ():
        if key.startswith(f"{BY_FOLDER}vms/") and (identity := key.rpartition("/")[2]) not in current:
            deleted.setdefault(identity, []).append(msgspec.json.decode(scene.view[key].value, type=Entry))
    return deleted


def deleted_vms(scene: PageContext, _values: Values) -> list[str]:
    entries = (each for group in entries_of_deleted_vms(scene).values() for each in group)
    return sorted({each.folder.removeprefix("vms/") for each in entries})


def destinations(scene: PageContext, _values: Values) -> list[str]:
    return list(scene.backup_destinations)


def pools(scene: PageContext, _values: Values) -> list[str]:
    return list(scene.snapshot.inventory.pools)


def networks(scene: PageContext, values: Values) -> list[str]:
    project, found = _project(scene, values), []
    with contextlib.suppress(NetworkError):
        found = [name for name in scene.snapshot.networks.topology.network if project_of(name) == project]
    hosts = hosts_that_count(scene.snapshot.inventory) if project == DEFAULT_PROJECT else []
    bridges = Counter(name for host in hosts for name in host.bridges if re.fullmatch(r"(vm)?br\d+", name))
    shared = sorted(f"bridge:{name}" for name, count in bridges.items() if count == len(hosts))
    return [*sorted(relative_name(name, project) for name in found), *shared, "user", "none"]


def suggested_network(scene: PageContext, values: Values) -> str:
    """Return the network that the project uses most, or else one that it may use without further setup."""
    project = _project(scene, values)
    # A bridge without the VLAN of the other VMs would be a different network.
    used = [requested_network(spec) for spec in _specs(scene, values) if not spec.devices.vlan]
    uses = Counter(relative_name(name, project) if is_named_network(name) else name for name in used if name != "none")
    defined = [name for name in networks(scene, values) if name not in ("user", "none")]
    return max([*uses, *defined], key=lambda name: uses[name], default="user" if project == DEFAULT_PROJECT else "lan")


def other_hosts(scene: PageContext, values: Values) -> list[str]:
    """Return the hosts to which a VM could migrate."""
    inventory = scene.snapshot.inventory
    vm = inventory.vms.get(values.get("name", ""))
    here = vm.owner.host if vm is not None and vm.owner is not None else ""
    return [name for name, host in inventory.hosts.items() if host.lease and not host.drain and name != here]


def snapshots_of(scene: PageContext, name: str) -> list[Snapshot]:
    """Return a VM's snapshots, oldest first."""
    vm = scene.snapshot.inventory.vms.get(name)
    if vm is None or vm.spec is None:
        return []
    prefix = f"{SNAPSHOTS}{vm.spec.uuid}/"
    return [
        it
        for it in decode_snapshots(kv for key, kv in scene.view.items() if key.startswith(prefix))
        if not (it.deleted or deleted_disk(it.name))
    ]


def snapshots(scene: PageContext, values: Values) -> list[str]:
    return [each.name for each in snapshots_of(scene, values.get("vm", ""))]


def subjects(scene: PageContext, _values: Values) -> list[str]:
    """Return the users and groups, for those who may list them."""
    if scene.directory is None or not scene.may_in("iam.read", "*"):
        return []
    return [*scene.directory.users, *(GROUP + name for name in scene.directory.groups)]
