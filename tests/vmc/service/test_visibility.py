"""Each filter shows a user of two projects the objects of both, and no name from a third project."""

import asyncio
import contextlib
from unittest import mock
from unittest.mock import AsyncMock

import msgspec
import pytest
from vm_cluster import Cluster

from plasmacloud.client import KeyValue
from plasmacloud.common.network_model import records as network
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import LoadBalancer, Network, Topology
from plasmacloud.common.network_model.visibility import visible_state
from plasmacloud.common.tasks.records import TaskRecord
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.decisions import Decision
from plasmacloud.identity.records import PROJECTS, Project
from plasmacloud.operations.api import examination, status_routes
from plasmacloud.operations.api.state_reader import read_state
from plasmacloud.operations.health import published
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.doctor_checks import DoctorInputs
from plasmacloud.operations.health.hidden_names import HiddenNames, Subjects
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot import SnapshotReader
from plasmacloud.vmc.api import trash_routes
from plasmacloud.vmc.api.usage import render_balancers
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.drives import DriveStatus, FileSystemUsage, VolumeMove
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.incidents import INCIDENTS, Incident, Recovery, RecoveryState
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.model.replica_status import REBALANCES, Rebalance, ReplicaMove, ReplicaStatus
from plasmacloud.vmc.model.scrubs import DataDamage, Problem, ScrubRun, ScrubStatus, ScrubSubject
from plasmacloud.vmc.model.snapshots import SNAPSHOTS, Snapshot
from plasmacloud.vmc.model.storage_records import Copies, DiskServer, PoolRecord, RestoreProgress, ResyncProgress
from plasmacloud.vmc.model.trash import TrashedVm
from plasmacloud.vmc.service.double_loss import DoubleLoss
from plasmacloud.vmc.service.events import InventoryEvent
from plasmacloud.vmc.service.host_details import HostDetails
from plasmacloud.vmc.service.machine_loss import Kind, Risk
from plasmacloud.vmc.service.requests import image_requests
from plasmacloud.vmc.service.requests.host_views import visible_host, visible_outlook
from plasmacloud.vmc.service.store_health import Member, StoreHealth
from plasmacloud.vmc.service.task_history import visible_tasks
from plasmacloud.vmc.service.tasks import Task, sees_task
from plasmacloud.vmc.service.visibility import visible_events, visible_inventory, visible_replicas, visible_view
from plasmacloud.vmc.service.what_if import Destination, HostOutlook, Outlook
from support.memory_store import VirtualClient

ALL_PROJECTS = ("shop", "blog", "rival")
NAMES = tuple(f"web@{project}" for project in ALL_PROJECTS)
DISKS = [f"{name}-00000000" for name in NAMES]


def actor_with(allows):
    return Actor("ann", lambda action, project, _: Decision(allowed=allows(action, project), why=""))


def view_of(values):
    return {key: KeyValue(key.encode(), msgspec.json.encode(value), 1, 1, 1, 0) for key, value in values.items()}


MEMBER = actor_with(lambda _, project: project in ("shop", "blog"))
ADMIN = actor_with(lambda *_: True)
ALL_BUT_RIVAL = actor_with(lambda _, project: project != "rival")

SIZES = dict.fromkeys(NAMES, 1)
POOL = PoolRecord(
    name="default",
    address="",
    unbootable=dict.fromkeys(NAMES, ""),
    **dict.fromkeys(("images", "isos", "uefi_only"), NAMES),
    **dict.fromkeys(("image_bytes", "min_memory_mib", "default_memory_mib"), SIZES),
)
DAMAGE = [DataDamage(subject=ScrubSubject("disk", it), problem=Problem.CHECKSUM, offset=0, chunks=1) for it in DISKS]
USED = dict.fromkeys(DISKS, 1)
SERVER = DiskServer(
    name="s1",
    pool="default",
    address="",
    images=NAMES,
    restores=dict.fromkeys(DISKS, RestoreProgress(rollback="")),
    resyncs=dict.fromkeys(DISKS, ResyncProgress(to="s2")),
    resync_errors=dict.fromkeys(DISKS, ""),
    drives=(DriveStatus(path="/a", volumes=dict.fromkeys(DISKS, ("",))),),
    moving=VolumeMove(disk=DISKS[-1], volume="", target="/b"),
    file_systems=(
        FileSystemUsage(mount="/", free_bytes=0, total_bytes=0, margins={}, replicas=USED, snapshots=USED, shared=USED),
    ),
    uncopied_snapshots=tuple(DISKS),
    lost_power=tuple(DISKS),
    faulty_replicas=tuple(DISKS),
    stranded=dict.fromkeys(DISKS, ""),
    scrub=ScrubStatus(last=ScrubRun(started_ns=1, skipped=tuple(DISKS)), damage=tuple(DAMAGE)),
)
COPIES = {f"{name}-00000000": Copies(vm=name, uuid="", pool="default", epoch=1, server="s1") for name in NAMES}
REBALANCE = Rebalance(pool="default", moves=dict.fromkeys(DISKS, ReplicaMove(source="s1", target="s2")))
NETWORKS = {
    network.TOPOLOGY: Topology(network=dict.fromkeys(NAMES, Network("10.0.0.0/24"))),
    network.STATUS + "h1": network.HostStatus(
        pieces={}, gateways=dict.fromkeys(NAMES, "h1"), failed_checks=dict.fromkeys(NAMES, ("tcp/80",))
    ),
    network.PATHS + "h1": network.PathReport(responders={"public": "the next hop of a router of rival"}),
    network.STATUS + "h2": "a damaged record that names web@rival",
}
BALANCERS = {network.TOPOLOGY: Topology(balancer=dict.fromkeys(NAMES, LoadBalancer("192.0.2.1", 80, ("a",))))}
RECORDS = {
    "VMs": {records.VMS + name: {} for name in NAMES} | {"/unknown-kind": "web@rival"},
    "cloud-init": {records.SEEDS + name: {} for name in NAMES},
    "images": {f"{IMAGES}default/{name}": {} for name in NAMES},
    "replicas": {records.COPIES + disk: copies for disk, copies in COPIES.items()},
    "snapshots": {SNAPSHOTS + it: Snapshot(id="", name="", uuid="", disk=it, pool="", taker="") for it in DISKS},
    "pool": {records.POOLS + "default": POOL},
    "storage server": {records.SERVERS + "default/s1": SERVER},
    "rebalance": {REBALANCES + "default": REBALANCE},
    "networks": NETWORKS,
}
FAILOVERS = [Destination(name=name, to="h2", why="") for name in NAMES]
RISKS = [
    Risk(kind=Kind.DISKS, machine="h1", why=str(NAMES), vms=NAMES),
    Risk(kind=Kind.IMAGES, machine="h1", why="it has the only copy of gold@rival"),
]
HOST = HostDetails(
    name="h1", state="up", vms=[*NAMES], drain=None, death=None, cpu=None, pools=[], networks=[], if_it_died=FAILOVERS
)
HOST_LOSS = HostOutlook(name="h1", alive=True, may_die=False, vms=FAILOVERS, risks=RISKS)
OUTLOOK = Outlook(may_die=False, store_waits_for=[], hosts=[HOST_LOSS], others=RISKS)
INVENTORY = Inventory(hosts={}, pools={"default": POOL}, vms=dict.fromkeys(NAMES))
TASKS = [
    *(Task(id="", kind="start", subject=name, says="", cancellable=True) for name in NAMES),
    Task(id="", kind="drain", subject="h1", says="moving web@rival", cancellable=True, in_project=False),
]
HISTORY = [
    *(TaskRecord(id="", kind="start", subject=name, subject_type="vm", user="rival-user") for name in NAMES),
    TaskRecord(id="", kind="drain", subject="h1", subject_type="host", message="moving web@rival"),
]
PROJECT_RECORDS = view_of({PROJECTS + name: Project(name=name) for name in ALL_PROJECTS})
FILTERS = {
    **{kind: lambda actor, values=values: visible_view(view_of(values), actor) for kind, values in RECORDS.items()},
    "network state": lambda actor: visible_state(NetworkState(view_of(NETWORKS)), actor).view,
    "network members": lambda actor: list(visible_state(NetworkState(view_of(RECORDS["VMs"])), actor).view),
    "balancer metrics": lambda actor: render_balancers(NetworkState(view_of(BALANCERS)), actor),
    "inventory": lambda actor: visible_inventory(INVENTORY, actor),
    "replication": lambda actor: visible_replicas(ReplicaStatus({"s1": SERVER}, COPIES, {"default": REBALANCE}), actor),
    "events": lambda actor: list(visible_events([InventoryEvent(kind="vm", name=it, what="") for it in NAMES], actor)),
    "host": lambda actor: visible_host(HOST, actor),
    "what-if": lambda actor: visible_outlook(OUTLOOK, actor),
    "running tasks": lambda actor: [task for task in TASKS if sees_task(actor, task)],
    "task history": lambda actor: visible_tasks(HISTORY, actor, PROJECT_RECORDS),
}


@pytest.mark.parametrize("visible_to", FILTERS.values(), ids=FILTERS)
def test_a_user_of_two_projects_sees_both_and_nothing_of_a_third(visible_to):
    assert [project for project in ALL_PROJECTS if project in repr(visible_to(MEMBER))] == ["shop", "blog"]
    assert "rival" in repr(visible_to(ADMIN))


@pytest.mark.parametrize(
    ("kind", "subject_type", "permission"),
    [("backup", "vm", "backup.read"), ("backup", "bucket", "s3.read"), ("restore", "tenant", "metrics.read")],
)
def test_a_task_is_hidden_without_the_read_permission_of_its_service(kind, subject_type, permission):
    tasks = [TaskRecord(id="", kind=kind, subject="a", subject_type=subject_type)]
    assert visible_tasks(tasks, ADMIN, {}) == tasks
    assert visible_tasks(tasks, actor_with(lambda action, _: action != permission), {}) == []


def test_a_global_reader_does_not_see_the_task_of_a_metrics_tenant_that_a_policy_hides():
    tasks = [TaskRecord(id="", kind="restore", subject=name, subject_type="tenant") for name in ALL_PROJECTS]
    assert [task.subject for task in visible_tasks(tasks, ALL_BUT_RIVAL, {})] == ["shop", "blog"]


def test_only_a_global_reader_sees_an_incident_and_it_names_no_hidden_vm():
    returns = tuple(Recovery(vm=name, way=RecoveryState.BACK) for name in NAMES)
    view = view_of({INCIDENTS + "h1": Incident(host="h1", began_ns=1, detected_ns=2, returns=returns)})
    assert not visible_view(view, MEMBER)
    (seen,) = visible_view(view, ALL_BUT_RIVAL).values()
    assert msgspec.json.decode(seen.value, type=Incident).returns == returns[:2]


def test_a_risk_does_not_name_an_image_that_a_policy_hides_from_a_global_reader():
    risk = Risk(kind=Kind.IMAGES, machine="h1", why="it has the only copy of gold@rival", images=("gold@rival",))
    outlook = Outlook(may_die=False, store_waits_for=[], hosts=[], others=[risk])
    assert ["gold" in repr(visible_outlook(outlook, actor)) for actor in (ADMIN, ALL_BUT_RIVAL)] == [True, False]


@pytest.mark.parametrize(
    ("permission", "redacted"),
    [("image.read", "[hidden] is on lan@shop"), ("network.read", "gold@shop is on [hidden]")],
)
def test_a_finding_names_an_image_or_a_network_only_with_its_read_permission(permission, redacted):
    subjects = Subjects(images=["gold@shop"], network_resources=["lan@shop"])
    hidden = HiddenNames.of(subjects, actor_with(lambda action, _: action != permission))
    assert hidden.redact_text("gold@shop is on lan@shop") == redacted


def test_an_overview_that_was_published_without_subjects_is_not_given_to_a_user_with_a_hidden_vm(monkeypatch):
    cluster = Cluster(1)
    cluster.launch("web@rival")
    snapshot = SnapshotReader().read(cluster.store.view, None, 0, None)
    monkeypatch.setattr(Subjects, "of", lambda _: Subjects())
    monkeypatch.setattr(published, "_wait_for_assessor", AsyncMock(return_value=True))
    stored = mock.Mock(value=published.encode_overview(snapshot, build_overview(snapshot)))
    client = mock.Mock(get=AsyncMock(return_value=mock.Mock(first=stored, header=mock.Mock(raft_term=0))))
    answers = [asyncio.run(published.read_published(client, None, actor)) for actor in (ADMIN, ALL_BUT_RIVAL)]
    assert [answer is not None for answer in answers] == [True, False]


def test_a_record_of_the_cluster_is_hidden_if_it_names_a_project_that_a_policy_hides():
    actor = Actor("ann", lambda _, project, __: Decision(allowed=project != "rival", why=""), lambda: [*ALL_PROJECTS])
    assert list(visible_view(view_of({f"/unknown-kind/{n}": name for n, name in enumerate(NAMES)}), actor)) == [
        "/unknown-kind/0",
        "/unknown-kind/1",
    ]


def test_the_state_of_one_vm_is_marked_as_complete_only_for_a_reader_of_all_projects():
    states = [
        asyncio.run(read_state(VirtualClient(), actor, ["inventory"], vm="web@shop")) for actor in (ADMIN, MEMBER)
    ]
    assert [state.complete for state in states] == [True, False]


def test_only_an_administrator_of_the_cluster_sees_the_trash_of_a_deleted_project(monkeypatch):
    spec = records.VmSpec(name="web@shop", uuid="1" * 32, image="blank")
    trashed = TrashedVm(id="1", spec=spec, vm=spec.name, deleted_ns=1, store_id=0)
    stored = {records.VMS + spec.name: spec, trashed.key: trashed}
    client = VirtualClient({key: msgspec.json.encode(value) for key, value in stored.items()})
    monkeypatch.setattr(trash_routes, "actor_of", lambda actor: actor)
    actors = ADMIN, actor_with(lambda action, _: action != "cluster.admin")
    assert [len(asyncio.run(trash_routes._read_visible(client, actor))) for actor in actors] == [1, 0]


def test_only_a_reader_of_all_projects_learns_which_two_machines_would_lose_disks():
    loss = DoubleLoss(pairs=3, fatal_pairs=1, worst_pair=("h1", "h2"), worst_disks=7)
    outlook = Outlook(may_die=True, store_waits_for=[], hosts=[], double_loss=loss)
    assert [visible_outlook(outlook, actor).double_loss for actor in (ADMIN, MEMBER)] == [loss, None]


def test_roles_in_all_existing_projects_do_not_extend_to_future_projects():
    assert actor_with(lambda _, project: project == "default").projects("vm.read") == {"default"}
    assert actor_with(lambda _, project: project == "*").projects("vm.read") == set()
    assert ADMIN.projects("vm.read") is None


@pytest.mark.parametrize(("actor", "named"), [(ADMIN, "VM web@rival"), (MEMBER, "a VM of another project")])
def test_the_refusal_to_delete_an_image_in_use_names_only_a_visible_vm(monkeypatch, actor, named):
    monkeypatch.setattr(image_requests, "image_servers", mock.AsyncMock(return_value={"default": []}))
    monkeypatch.setattr(image_requests, "_vms_that_need", mock.AsyncMock(return_value=["web@rival"]))
    with pytest.raises(image_requests.ImageRefused, match=named):
        asyncio.run(image_requests.delete_image(None, "debian", "default", None, force=False, actor=actor))


def test_the_status_does_not_name_a_vm_that_a_policy_hides_from_a_global_reader(monkeypatch):
    cluster = Cluster(1)
    cluster.launch("web@rival")
    cluster.settle()
    client = VirtualClient({key: kv.value for key, kv in cluster.store.view.items()})
    monkeypatch.setattr(status_routes, "actor_of", lambda actor: actor)
    actors = ADMIN, ALL_BUT_RIVAL
    reports = [asyncio.run(status_routes.get_status.fn(client, mock.Mock(), each)) for each in actors]
    assert ["rival" in repr(each) for each in reports] == [True, False]


@pytest.mark.parametrize("answers", [True, False], ids=["with quorum", "without quorum"])
def test_a_member_gets_the_status_of_their_projects_even_if_no_vm_is_hidden(monkeypatch, answers):
    client, health = VirtualClient(), StoreHealth(members=(Member("h1", answers),), leader="h1" * answers)
    client.endpoints_file = None
    monkeypatch.setattr(status_routes, "read_store_health", AsyncMock(return_value=health))
    monkeypatch.setattr(status_routes, "actor_of", lambda actor: actor)
    monkeypatch.setattr(status_routes, "cluster_report", lambda *_: "cluster")
    monkeypatch.setattr(status_routes, "project_report", lambda *_: "projects")
    assert [asyncio.run(status_routes.get_status.fn(client, mock.Mock(), each)) for each in (ADMIN, MEMBER)] == [
        "cluster",
        "projects",
    ]


def test_the_status_of_a_member_counts_only_the_vms_of_their_projects(monkeypatch):
    cluster = Cluster(1)
    for name in ("web@shop", "web@rival"):
        cluster.launch(name)
    cluster.settle()
    client = VirtualClient({key: kv.value for key, kv in cluster.store.view.items()})
    monkeypatch.setattr(status_routes, "actor_of", lambda actor: actor)
    assert asyncio.run(status_routes.get_status.fn(client, mock.Mock(), MEMBER)).vms_up == 1


def test_a_member_is_told_that_the_state_of_their_vms_is_unknown_without_a_quorum(monkeypatch):
    cluster, health = Cluster(1), StoreHealth(members=(Member("h1", False),), leader="")
    cluster.launch("web@shop")
    cluster.settle()
    client = VirtualClient({key: kv.value for key, kv in cluster.store.view.items()})
    monkeypatch.setattr(status_routes, "read_store_health", AsyncMock(return_value=health))
    monkeypatch.setattr(status_routes, "actor_of", lambda actor: actor)
    report = asyncio.run(status_routes.get_status.fn(client, mock.Mock(), MEMBER))
    assert (report.vms_up, report.vms_unknown, report.may_die) == (0, 1, False)
    assert "h1" not in repr(report)


def test_the_doctor_reports_the_problem_of_a_hidden_vm_without_its_name(monkeypatch):
    cluster = Cluster(1)
    cluster.launch("web@rival")
    cluster.settle()
    watcher = mock.Mock(current=lambda: SnapshotReader().read(cluster.store.view, None, 0, None))
    finding = Advice(subject="web@rival", says="is older than web.", command="plasma vm show web@rival")
    monkeypatch.setattr(examination, "follow", lambda _: contextlib.nullcontext(watcher))
    monkeypatch.setattr(examination, "gather_inputs", AsyncMock(return_value=DoctorInputs(now_s=0)))
    monkeypatch.setattr(examination, "run_checks", lambda _: [finding])
    monkeypatch.setattr(status_routes, "actor_of", lambda actor: actor)
    actors = ADMIN, ALL_BUT_RIVAL
    whole, redacted = (asyncio.run(status_routes.run_doctor.fn(None, mock.Mock(), each)) for each in actors)
    assert (whole[-1], redacted[-1].says, len(redacted)) == (finding, finding.says, len(whole))
    assert "rival" not in repr(redacted)


def test_reading_a_vm_does_not_reveal_its_cloud_init_data():
    assert not visible_view(view_of(RECORDS["cloud-init"]), actor_with(lambda action, _: action == "vm.read"))
