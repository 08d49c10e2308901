"""Renames a stopped VM in one transaction.

All records move to the new name, and every reference follows: start dependencies, security groups, load balancers and
floating addresses. The UUID stays, and with it the MAC addresses and the snapshots. The disk keeps its name, so no file
changes on any storage server.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from plasmacloud.client import OutcomeUnknown, Txn, get, mod_revision, put, still_unknown
from plasmacloud.client.ops import Op
from plasmacloud.common.network_model import records as network_records
from plasmacloud.common.network_model.addresses import ATTEMPTS, back_off, unchanged
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import KINDS, Topology
from plasmacloud.common.network_model.validation import members_named
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Phase, VmSpec
from plasmacloud.vmc.model.renaming import move_records
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.snapshots import is_copy
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import staging_only
from plasmacloud.vmc.service.vms.live_inventory import ClusterRecords, read_cluster

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def rename(client: "Client", name: str, new_name: str) -> VmSpec:
    """Rename a stopped VM within its project, and return its new spec. Raises `VmError`."""
    new_name = vms.check_name(qualify(new_name, project_of(vms.check_name(name))))
    if project_of(new_name) != project_of(name):
        raise vms.BadName(f"{new_name} is a name in another project", hint="a VM cannot change its project")
    sent: VmSpec | None = None
    unknown: OutcomeUnknown | None = None
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        with still_unknown(unknown):
            cluster = await _read(client, name)
            there = cluster.inventory.vms.get(new_name)
            if sent is not None and there is not None and there.spec is not None and there.spec.uuid == sent.uuid:
                return _renamed(name, there.spec)  # Only the response was lost.
            sent, txn = plan_rename(cluster, name, new_name)
        try:
            with still_unknown(unknown):
                if (await client.txn(txn)).succeeded:
                    return _renamed(name, sent)
        except OutcomeUnknown as error:
            unknown = error
    raise unknown or vms.Busy(f"the rename of {name} kept conflicting with concurrent changes", hint="try again")


def _renamed(former_name: str, spec: VmSpec) -> VmSpec:
    note_change("rename", former_name, "vm", f"renamed to {spec.name}", spec.uuid)
    return spec


async def _read(client: "Client", name: str) -> ClusterRecords:
    prefixes = (network_records.PREFIX, f"{records.MOVES}{name}/")
    return await read_cluster(client, get(records.SEEDS + name), *(get(it, prefix=True) for it in prefixes), raw=True)


def plan_rename(cluster: ClusterRecords, name: str, new_name: str) -> tuple[VmSpec, Txn]:
    """Return the new spec, and a transaction that fails if the records have changed. Raises `VmError`."""
    inventory, disks, view = cluster
    networks = NetworkState(view)
    spec = _check(inventory, disks, networks, name, new_name)
    renamed, txn = move_records(view, spec, disks.copies.get(spec.disk), new_name)
    for other in (vm.spec for vm in inventory.vms.values() if vm.spec is not None and name in vm.spec.after):
        key, follower = records.VMS + other.name, replace(other, after=_with_name(other.after, name, new_name))
        txn = txn.when(mod_revision(key) == view[key].mod_revision).then(put(key, rewrite(view[key], follower)))
    return renamed, txn.when(*unchanged(networks).compares).then(*_network_changes(networks, name, new_name))


def _check(inventory: Inventory, disks: ReplicaStatus, networks: NetworkState, name: str, new_name: str) -> VmSpec:
    """Return the VM's spec if it can be renamed now."""
    vm = inventory.vms.get(name)
    if vm is None or vm.spec is None or vm.spec.deleted:
        neighbours = (other for other in inventory.vms if project_of(other) == project_of(name) and other != name)
        raise vms.no_such_vm(name, neighbours)
    if vm.spec.staging and any(
        it.spec and it.spec.uuid == vm.spec.uuid for it in inventory.vms.values() if it is not vm
    ):
        raise staging_only(name)
    if new_name in inventory.vms:
        raise vms.NameTaken(f"VM {new_name!r} already exists", hint="choose another name")
    if not _is_stopped(vm):
        raise vms.VmRuns(f"{name} is not stopped", hint=f"stop it first: `plasma vm stop {name}`")
    copies = disks.copies.get(vm.spec.disk)
    if copies is None and vm.owner is not None and vm.owner.generation and not is_copy(vm.spec):
        raise vms.Busy(f"the disk of {name} has not been created yet", hint=f"see `plasma vm show {name}`")
    if offline := sorted(set(copies.complete if copies else ()) - disks.servers.keys()):
        problem = f"these storage servers are offline: {', '.join(offline)}"
        raise vms.VmError(problem, hint="rename the VM once they are online")
    if project_of(name) in networks.trials:
        raise vms.Busy("a network change is unconfirmed", hint="run `plasma network confirm` or `revert`")
    topology = networks.topology
    if new_name in (*topology.port, *topology.balancer) or new_name in set(_members(topology)):
        raise vms.NameTaken(f"the networks already use the name {new_name!r}", hint="see `plasma network export`")
    return vm.spec


def _is_stopped(vm: Vm) -> bool:
    wanted = vm.spec is not None and not vm.spec.running
    return wanted and not vm.illegible and (vm.owner is None or (vm.owner.phase is Phase.STOPPED and not vm.owner.host))


def _members(topology: Topology) -> Iterator[str]:
    return (member for kind in KINDS for it in topology.of(kind).values() for member in members_named(it))


def _network_changes(networks: NetworkState, name: str, new_name: str) -> Iterator[Op]:
    """Yield the writes that keep the VM in its groups and load balancers, with its floating and shared addresses."""
    yield put(network_records.ALLOCATION, b"")  # Network changes that were checked against the old name must fail.
    topology = networks.confirmed
    if name in set(_members(topology)):
        renamed = replace(
            topology,
            group={
                key: replace(it, members=_with_name(it.members, name, new_name)) for key, it in topology.group.items()
            },
            balancer={
                key: replace(it, members=_with_name(it.members, name, new_name))
                for key, it in topology.balancer.items()
            },
            port={
                key: replace(it, members=_with_name(it.members, name, new_name)) for key, it in topology.port.items()
            },
            floating={key: replace(it, to=new_name) if it.to == name else it for key, it in topology.floating.items()},
        )
        yield put(network_records.TOPOLOGY, msgspec.json.encode(renamed))


def _with_name(names: tuple[str, ...], name: str, new_name: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(new_name if each == name else each for each in names))
