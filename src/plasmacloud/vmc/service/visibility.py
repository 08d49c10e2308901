"""Reduces store views, inventories and events to what a user may see.

A user sees the VMs for which they have ``vm.read``, and the images that they may read or launch. Hosts, pools and
storage servers are shared infrastructure and stay visible, but without the names of other projects' disks and images.
Capacity figures that are computed from a reduced inventory cover only the visible VMs.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Final

import msgspec

from plasmacloud.client.types import KeyValue
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.visibility import visible_network_record
from plasmacloud.control.conditions import CONDITIONS
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.projects import project_of
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.host_health import HEARTBEAT_SOURCE, HISTORIES, HostHistory
from plasmacloud.vmc.model.host_selectors import HOST_TAGS
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.incidents import INCIDENTS, Incident
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.known_servers import KNOWN_SERVERS
from plasmacloud.vmc.model.replica_status import REBALANCES, SERVER_REPORTS, Rebalance, ReplicaStatus
from plasmacloud.vmc.model.scrubs import ScrubRun, ScrubStatus
from plasmacloud.vmc.model.site_roles import OBSERVATIONS
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord
from plasmacloud.vmc.model.trash import TRASH, TrashedVm, is_trashed
from plasmacloud.vmc.service.events import InventoryEvent
from plasmacloud.vmc.service.image_sharing import is_shared

_NO_CATALOG: Final[View] = {}
_BY_VM: Final = (
    *(records.VMS, records.OWNERS, records.EXPORTS, records.REPORTS),
    *(records.ARRIVALS, records.DEPARTURES, records.FREEZES, records.MOVES),
)
_SHARED: Final = (
    records.HOSTS,
    records.ALIVE,
    records.DRAINS,
    records.DEATHS,
    records.SWITCHES,
    records.IMAGE_SERVERS,
    HOST_TAGS,
    KNOWN_SERVERS,
)


def sees_cluster(actor: Actor) -> bool:
    """Return whether the actor may read across projects, and so may see findings about the cluster as a whole."""
    return actor.may_in("vm.read", EVERYWHERE)


def sees_vm(actor: Actor, name: str) -> bool:
    if is_trashed(name) and actor.denied_projects("vm.read"):  # Its name no longer tells its project.
        return False
    return actor.may("vm.read", name)


def sees_image(actor: Actor, catalog: View, pool: str, name: str) -> bool:
    """Return whether the actor may see an image. ``catalog`` is a view that includes the prefix `IMAGES`."""
    return is_shared(catalog, pool, name) or actor.may("image.read", name)


def in_project(name: str, project: str | None) -> bool:
    """Return whether an object passes the filter of a list, in which an empty value or ``*`` selects all projects."""
    return not project or project in (EVERYWHERE, project_of(name))


def visible_inventory(
    inventory: Inventory, actor: Actor, project: str | None = None, catalog: View = _NO_CATALOG
) -> Inventory:
    """Return the inventory without the VMs and images that the actor may not see, or that are not in ``project``.

    Without the ``catalog``, shared images are left out too.
    """
    if actor.unrestricted and not project:
        return inventory
    return Inventory(
        hosts=inventory.hosts,
        zones=inventory.zones,
        pools={name: visible_pool(pool, actor, catalog, project) for name, pool in inventory.pools.items()},
        vms={name: vm for name, vm in inventory.vms.items() if in_project(name, project) and sees_vm(actor, name)},
    )


def visible_pool(pool: PoolRecord, actor: Actor, catalog: View, project: str | None = None) -> PoolRecord:
    """Return a pool's record with only the images that the actor may see."""
    sees = _image_filter(actor, catalog, pool.name, project)
    return msgspec.structs.replace(
        pool,
        images=tuple(filter(sees, pool.images)),
        isos=tuple(filter(sees, pool.isos)),
        uefi_only=tuple(filter(sees, pool.uefi_only)),
        unbootable={name: why for name, why in pool.unbootable.items() if sees(name)},
        image_bytes={name: size for name, size in pool.image_bytes.items() if sees(name)},
        min_memory_mib={name: mib for name, mib in pool.min_memory_mib.items() if sees(name)},
        default_memory_mib={name: mib for name, mib in pool.default_memory_mib.items() if sees(name)},
    )


def visible_replicas(status: ReplicaStatus, actor: Actor, catalog: View = _NO_CATALOG) -> ReplicaStatus:
    """Return the replication status of the disks that the actor may see."""

    def sees_disk(disk: str) -> bool:
        return sees_vm(actor, status.copies[disk].vm if disk in status.copies else vm_of_disk({}, disk))

    return ReplicaStatus(
        {name: _visible_server(server, sees_disk, actor, catalog, None) for name, server in status.servers.items()},
        {disk: copies for disk, copies in status.copies.items() if sees_vm(actor, copies.vm)},
        {pool: _visible_rebalance(rebalance, sees_disk) for pool, rebalance in status.rebalances.items()},
        status.offline,
    )


def visible_incident(incident: Incident, actor: Actor) -> Incident:
    """Return an incident without the VMs that the actor may not see, which may have been deleted since."""
    return msgspec.structs.replace(incident, returns=tuple(it for it in incident.returns if sees_vm(actor, it.vm)))


def visible_events(events: Iterable[InventoryEvent], actor: Actor) -> Iterator[InventoryEvent]:
    """Yield the events of hosts and pools, and those of the VMs that the actor may see."""
    return (event for event in events if event.kind != "vm" or sees_vm(actor, event.name))


def visible_view(view: View, actor: Actor, project: str | None = None) -> View:
    """Return the records that the actor may see. Kinds of records that are not known here need `sees_cluster`, and
    must not name a project that a policy hides.

    Some records are rewritten, but keep their revision. Do not share an `InventoryReader` between actors.
    """
    if actor.unrestricted and not project:
        return view
    denied = _mention_of(actor.denied_projects("vm.read") - {DEFAULT_PROJECT})
    reduced = ((key, kv, _visible_value(view, key, kv.value, actor, project, denied)) for key, kv in view.items())
    return {key: _with_value(kv, value) for key, kv, value in reduced if value is not None}


def vm_of_disk(view: View, disk: str) -> str:
    """Return the present name of a disk's VM. The disk's own name contains the name that the VM began with."""
    if (copies := view.get(records.COPIES + disk)) is not None:
        return msgspec.json.decode(copies.value, type=Copies).vm
    return disk.rpartition("-")[0]


def _mention_of(projects: Collection[str]) -> re.Pattern[bytes] | None:
    """Return the pattern of a record that names one of these projects, an object in it, or a bucket that may be."""
    names = "|".join(map(re.escape, projects)).encode()
    return re.compile(rb"[@/](?:%b)\b|buckets/" % names) if projects else None


def _visible_value(
    view: View, key: str, value: bytes, actor: Actor, project: str | None, denied: re.Pattern[bytes] | None
) -> bytes | None:
    def if_vm(name: str) -> bytes | None:
        return value if in_project(name, project) and sees_vm(actor, name) else None

    def sees_disk(disk: str) -> bool:
        return sees_vm(actor, vm_of_disk(view, disk))

    def rewritten(kind: Any, reduce: Callable[[Any], Any]) -> bytes:
        return msgspec.json.encode(reduce(msgspec.json.decode(value, type=kind)))

    if key.startswith(_BY_VM):
        return if_vm(key.removeprefix(records.PREFIX).split("/")[1])
    if key.startswith(_SHARED) or (key.startswith(CONDITIONS) and key.endswith(f"/{HEARTBEAT_SOURCE}")):
        return value
    if key.startswith(records.SEEDS):
        return value if actor.may("vm.read-cloud-init", key.removeprefix(records.SEEDS)) else None
    if key.startswith(IMAGES):
        pool, _, image = key.removeprefix(IMAGES).rpartition("/")
        return value if _image_filter(actor, view, pool, project)(image) else None
    if key.startswith(network_records.PREFIX):
        return visible_network_record(key, value, actor, project)
    try:
        if key.startswith(records.COPIES):
            return if_vm(msgspec.json.decode(value, type=Copies).vm)
        if key.startswith(TRASH):
            return if_vm(msgspec.json.decode(value, type=TrashedVm).spec.name)
        if key.startswith(SNAPSHOTS):
            return if_vm(vm_of_disk(view, msgspec.json.decode(value, type=Snapshot).disk))
        if key.startswith(records.POOLS):
            return rewritten(PoolRecord, lambda record: visible_pool(record, actor, view, project))
        if key.startswith((records.SERVERS, SERVER_REPORTS)):
            return rewritten(DiskServer, lambda server: _visible_server(server, sees_disk, actor, view, project))
        if key.startswith(INCIDENTS) and sees_cluster(actor):
            return rewritten(Incident, lambda incident: visible_incident(incident, actor))
        if key.startswith(HISTORIES):
            return rewritten(HostHistory, lambda history: msgspec.structs.replace(history, disk_addresses={}))
        if key.startswith(REBALANCES):
            return rewritten(Rebalance, lambda rebalance: _visible_rebalance(rebalance, sees_disk))
    except msgspec.MsgspecError:
        pass
    if not sees_cluster(actor):
        return None
    value = _of_cluster(key, value, actor)
    return None if denied and denied.search(key.encode(errors="replace") + b" " + value) else value


def _of_cluster(key: str, value: bytes, actor: Actor) -> bytes:
    """Return a record about the whole cluster without the hidden VMs that a second site has reported."""
    if key != OBSERVATIONS:
        return value
    observed = msgspec.json.decode(value)
    peer = observed["peer"]
    peer["vms"] = {uuid: vm for uuid, vm in peer["vms"].items() if sees_vm(actor, vm["name"])}
    for progress in (observed["progress"], peer["progress"]):
        progress.pop("provisions", None)  # They name users.
        progress["standbys"] = {uuid: each for uuid, each in progress["standbys"].items() if uuid in peer["vms"]}
    return msgspec.json.encode(observed)


def _with_value(kv: KeyValue, value: bytes) -> KeyValue:
    return kv if value is kv.value else msgspec.structs.replace(kv, value=value)


def _image_filter(actor: Actor, catalog: View, pool: str, project: str | None) -> Callable[[str], bool]:
    return lambda name: is_shared(catalog, pool, name) or (in_project(name, project) and actor.may("image.read", name))


def _visible_server(
    server: DiskServer, sees_disk: Callable[[str], bool], actor: Actor, catalog: View, project: str | None
) -> DiskServer:
    return msgspec.structs.replace(
        server,
        images=tuple(filter(_image_filter(actor, catalog, server.pool, project), server.images)),
        restores={disk: it for disk, it in server.restores.items() if sees_disk(disk)},
        resyncs={disk: it for disk, it in server.resyncs.items() if sees_disk(disk)},
        resync_errors={disk: it for disk, it in server.resync_errors.items() if sees_disk(disk)},
        drives=tuple(
            msgspec.structs.replace(drive, volumes={disk: it for disk, it in drive.volumes.items() if sees_disk(disk)})
            for drive in server.drives
        ),
        file_systems=tuple(
            msgspec.structs.replace(
                usage,
                replicas={disk: it for disk, it in usage.replicas.items() if sees_disk(disk)},
                snapshots={disk: it for disk, it in usage.snapshots.items() if sees_disk(disk)},
                shared={disk: it for disk, it in usage.shared.items() if sees_disk(disk)},
            )
            for usage in server.file_systems
        ),
        uncopied_snapshots=tuple(filter(sees_disk, server.uncopied_snapshots)),
        lost_power=server.lost_power and tuple(filter(sees_disk, server.lost_power)),
        faulty_replicas=tuple(filter(sees_disk, server.faulty_replicas)),
        moving=server.moving if server.moving and sees_disk(server.moving.disk) else None,
        stranded={disk: reason for disk, reason in server.stranded.items() if sees_disk(disk)},
        scrub=server.scrub if server.scrub is None or sees_cluster(actor) else _visible_scrub(server.scrub, sees_disk),
    )


def _visible_scrub(status: ScrubStatus, sees_disk: Callable[[str], bool]) -> ScrubStatus:
    def without_names(run: ScrubRun | None) -> ScrubRun | None:
        return msgspec.structs.replace(run, skipped=("some files were skipped",)) if run and run.skipped else run

    damage = tuple(each for each in status.damage if each.subject.kind == "disk" and sees_disk(each.subject.name))
    return msgspec.structs.replace(
        status, running=without_names(status.running), last=without_names(status.last), damage=damage
    )


def _visible_rebalance(rebalance: Rebalance, sees_disk: Callable[[str], bool]) -> Rebalance:
    moves = {disk: move for disk, move in rebalance.moves.items() if sees_disk(disk)}
    return msgspec.structs.replace(rebalance, moves=moves)
