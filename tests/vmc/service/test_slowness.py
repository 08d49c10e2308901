"""The diagnosis of a slow VM: which cause it names, what it advises, and what it keeps from a tenant."""

import asyncio
import dataclasses
import shlex
from unittest.mock import AsyncMock

import msgspec
import pytest

from plasmacloud.base.tasks import in_background
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.decisions import Decision
from plasmacloud.vmc.api.usage import render_drives, render_usage
from plasmacloud.vmc.host.usage.samples import Sample, UsageReport, Waits
from plasmacloud.vmc.host.usage.wait_meter import Limits
from plasmacloud.vmc.model.drive_load import DriveUse, LoadReport, VolumeLoad
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.inventory import Inventory, Vm
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from plasmacloud.vmc.model.replica_status import ReplicaStatus
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.service.slowness import collection
from plasmacloud.vmc.service.slowness.collection import evidence_of
from plasmacloud.vmc.service.slowness.diagnosis import diagnose
from plasmacloud.vmc.service.slowness.evidence import Drive, Evidence, Outcome
from plasmacloud.vmc.service.slowness.rates import VmUsage
from plasmacloud.vmc.service.vms.errors import NoSuchVm
from plasmacloud.vmc.storage.builtin.server.load_history import LoadHistory

MIB = 1 << 20
DB, SECRET = "db@shop", "secret@bank"
TENANT = Actor("sam", lambda _action, project, _name: Decision(allowed=project == "shop", why=""))
FAST, BUSY = DriveUse(2.0, 5000, 1.5, 40 * MIB), DriveUse(8.0, 400, 7.5, 4 * MIB)


def user_without(action: str, vm: str) -> Actor:
    return Actor(
        "ann", lambda asked, project, name: Decision(allowed=(asked, f"{name}@{project}") != (action, vm), why="")
    )


def usage(latency_s: float = 0.001, **waits: float | None) -> VmUsage:
    shares = Waits(**{"cpu": 0.01, "disk": 0.9, "memory": 0.0} | waits)
    return VmUsage(seconds=10, cpu_cores=0.3, disk_requests_per_s=900, disk_latency_s=latency_s, waits=shares)


def drives(own: DriveUse, other: DriveUse | None = None, **more: object) -> tuple[Drive, ...]:
    users = {DB: own} | ({SECRET: other} if other else {})
    return (
        Drive(server="n1-a", host="n1", seconds=10, users={DB: DriveUse(0.3, 400, 0.2, 4 * MIB)}),
        dataclasses.replace(Drive(server="n2-b", host="n2", seconds=10, users=users), **more),
    )


CALM = Evidence(vm=DB, host="n1", pool="default", usage=usage(), usual_latency_s=0.001, drives=drives(FAST))
HOG = {SECRET: VmUsage(seconds=10, cpu_cores=8, network_bytes_per_s=100e6)}
CASES = {
    "cpu-neighbour": ({"usage": usage(cpu=0.5), "neighbours": HOG}, f"vm set {SECRET} --cpu-limit 0.4"),
    "busy-host": (
        {"usage": usage(cpu=0.5), "neighbours": HOG, "host_usage": VmUsage(cpu_cores=60)},
        f"vm migrate {DB}",
    ),
    "cpu-limit": ({"usage": usage(cpu_limit=0.5), "limits": Limits(cpus=1)}, f"vm set {DB} --cpu-limit 0"),
    "disk-limit": (
        {"usage": usage(0.05, disk=0.0, disk_limit=1.0), "limits": Limits(disk_iops=20)},
        f"vm set {DB} --disk-iops 0",
    ),
    "network-limit": (
        {"usage": usage(network_limit=1.0), "limits": Limits(nic_bytes_per_s=1e6)},
        f"vm set {DB} --net-limit 0",
    ),
    "network-neighbour": ({"usage": usage(network=1.0), "neighbours": HOG}, f"vm set {SECRET} --net-limit 400Mbit"),
    "swap": ({"usage": usage(memory=0.3)}, f"vm migrate {DB}"),
    "disk-neighbour": (
        {"usage": usage(0.02), "drives": drives(BUSY, DriveUse(guest_bytes=2000 * MIB))},
        f"vm set {SECRET} --disk-mibps 6",
    ),
    "resync": (
        {"usage": usage(0.02), "drives": drives(BUSY, DriveUse(resync_bytes=1000 * MIB))},
        "pool resync-rate 3MiB",
    ),
    "backup": ({"usage": usage(0.02), "drives": drives(BUSY, DriveUse(backup_bytes=900 * MIB))}, "task list"),
    "scrub": (
        {"usage": usage(0.02), "drives": drives(BUSY, DriveUse(scrub_bytes=900 * MIB))},
        "pool scrub default --cancel",
    ),
    "slow-drive": ({"usage": usage(0.02), "drives": drives(BUSY, path="/mnt/a")}, "pool drive drain n2-b /mnt/a"),
    "own-load": ({"usage": usage(0.02), "drives": drives(DriveUse(9.0, 10, 8.0, 3000 * MIB))}, ""),
    "storage-path": ({"usage": usage(0.02), "drives": drives(DriveUse(0.2, 400, 0.1))}, "doctor"),
    "storage": ({"usage": usage(0.02), "drives": (), "backend": "Ceph"}, ""),
}


def test_a_guest_that_commits_at_its_usual_speed_is_not_slow_beside_busy_neighbours() -> None:
    evidence = dataclasses.replace(CALM, neighbours=HOG, drives=drives(FAST, DriveUse(guest_bytes=2000 * MIB)))
    answer = diagnose(evidence, UNRESTRICTED)
    assert (answer.outcome, answer.causes) == (Outcome.NOT_SLOW, [])
    assert "NIC" not in answer.says, "it was not measured"


@pytest.mark.parametrize("kind", CASES)
def test_each_cause_is_named_with_its_command_and_a_tenant_learns_no_neighbour(kind: str) -> None:
    changes, command = CASES[kind]
    evidence = dataclasses.replace(CALM, **changes)
    (cause,) = diagnose(evidence, UNRESTRICTED).causes
    assert (cause.kind, shlex.split(cause.command)[1:]) == (kind, command.split())
    answer = diagnose(evidence, TENANT)
    assert [each.kind for each in answer.causes] == [kind]
    assert not any(word in msgspec.json.encode(answer) for word in (b"secret", b"bank"))
    assert answer.causes[0].command == "" or DB in answer.causes[0].command


@pytest.mark.parametrize(
    ("kind", "action", "vm"),
    [("cpu-limit", "vm.put", DB), ("swap", "vm.migrate", DB), ("disk-neighbour", "vm.read", SECRET)],
)
def test_a_command_is_not_advised_to_a_user_who_lacks_one_of_its_permissions(kind: str, action: str, vm: str) -> None:
    (cause,) = diagnose(dataclasses.replace(CALM, **CASES[kind][0]), user_without(action, vm)).causes
    assert (cause.kind, cause.advice, cause.command) == (kind, "Ask an operator of the cluster for help.", "")


@pytest.mark.parametrize(
    ("neighbour", "kind", "command"),
    [
        (DriveUse(guest_bytes=200 * MIB), "slow-drive", "plasma host drain n2"),
        (DriveUse(resync_bytes=200 * MIB), "resync", "plasma pool resync-rate 1MiB"),
    ],
)
def test_a_drive_is_blamed_if_its_peer_is_faster_with_the_same_writes_but_not_as_the_source_of_a_resync(
    neighbour: DriveUse, kind: str, command: str
) -> None:
    fast, slow = drives(BUSY, neighbour)
    fast = dataclasses.replace(fast, users={**fast.users, SECRET: neighbour})
    (cause,) = diagnose(dataclasses.replace(CALM, usage=usage(0.02), drives=(fast, slow)), UNRESTRICTED).causes
    assert (cause.kind, cause.command) == (kind, command)


@pytest.mark.parametrize(
    ("limits", "kind"),
    [
        (Limits(disk_iops=50), "disk-limit"),
        (Limits(disk_bytes_per_s=50 * MIB), "disk-limit"),
        (Limits(disk_iops=5000), "storage-path"),
    ],
)
def test_bursts_wait_for_a_limit_that_the_average_does_not_reach(limits: Limits, kind: str) -> None:
    bursts = msgspec.structs.replace(usage(0.017, disk=0.39), disk_requests_per_s=22, disk_bytes_per_s=22 * MIB)
    evidence = dataclasses.replace(CALM, usage=bursts, limits=limits, drives=drives(DriveUse(0.1)))
    assert [it.kind for it in diagnose(evidence, UNRESTRICTED).causes] == [kind]


def test_a_small_neighbour_is_not_blamed_for_a_host_that_the_vm_fills_itself() -> None:
    large, small = msgspec.structs.replace(usage(cpu=0.3), cpu_cores=7.4), {SECRET: VmUsage(cpu_cores=0.4)}
    evidence = dataclasses.replace(CALM, usage=large, neighbours=small, host_usage=VmUsage(cpu_cores=8))
    assert [(it.kind, it.command) for it in diagnose(evidence, UNRESTRICTED).causes] == [("own-load", "")]


@pytest.mark.parametrize(("written_bytes", "kinds"), [(240 * MIB, ["disk-neighbour"]), (0, [])])
def test_a_neighbour_that_slows_one_replica_is_named_although_the_latency_has_become_usual(
    written_bytes: int, kinds: list[str]
) -> None:
    shared = drives(DriveUse(3.2, 400, 1.1, 4 * MIB), DriveUse(guest_bytes=written_bytes))
    evidence = dataclasses.replace(CALM, usage=usage(0.0025), usual_latency_s=0.002, drives=shared)
    assert [each.kind for each in diagnose(evidence, UNRESTRICTED).causes] == kinds


def test_the_delay_of_ordinary_wake_ups_is_not_blamed_on_the_host() -> None:
    assert diagnose(dataclasses.replace(CALM, usage=usage(cpu=0.15)), UNRESTRICTED).outcome is Outcome.NOT_SLOW


def test_a_vm_that_cannot_move_is_not_told_to_migrate() -> None:
    (cause,) = diagnose(dataclasses.replace(CALM, usage=usage(cpu=0.5), may_move=False), UNRESTRICTED).causes
    assert (cause.kind, cause.command) == ("busy-host", "")


def test_a_hung_drive_is_named_although_no_request_has_finished() -> None:
    evidence = dataclasses.replace(CALM, usage=usage(disk=0.0), drives=drives(DriveUse(), stalled_s=9.0))
    assert [(it.kind, it.culprit) for it in diagnose(evidence, UNRESTRICTED).causes] == [("slow-drive", "n2-b")]


@pytest.mark.parametrize(
    "changes",
    [
        {"usage": VmUsage()},
        {"usage": usage(cpu=None)},
        {"usage": usage(disk=None)},
        {"usage": usage(memory=None)},
        {"drives": drives(FAST, seconds=0.0)},
        {"drives": ()},
    ],
)
def test_a_missing_measurement_is_never_reported_as_no_wait(changes: dict[str, object]) -> None:
    answer = diagnose(dataclasses.replace(CALM, **changes), UNRESTRICTED)
    assert answer.outcome is Outcome.NOT_MEASURED
    assert answer.says.startswith("Not measured: ")


def cluster() -> tuple[Inventory, ReplicaStatus, dict[str, LoadReport]]:
    specs = [VmSpec(name=name, uuid=name[0] * 8, image="i") for name in (DB, SECRET)]
    owner = {"generation": 1, "host": "n1", "phase": Phase.RUNNING}
    vms = {it.name: Vm(name=it.name, spec=it, owner=Owner(uuid=it.uuid, **owner)) for it in specs}
    copies = {it.disk: Copies(vm=it.name, uuid=it.uuid, pool="default", epoch=1, server="n1-a") for it in specs}
    places = tuple(DriveStatus(path=f"/mnt/{it.uuid[0]}", volumes={it.disk: ("",)}) for it in specs)
    server = DiskServer(name="n1-a", pool="default", address="", host="n1", drives=places)
    loads = {"n1-a": LoadReport(took_s=10, volumes=[VolumeLoad(it.disk, "", BUSY) for it in specs])}
    return Inventory(hosts={}, pools={}, vms=vms), ReplicaStatus({"n1-a": server}, copies), loads


def test_the_samples_of_release_0_7_give_not_measured_and_no_wait_metric() -> None:
    inventory, replicas, _ = cluster()
    old = b'{"cpus":2,"memory_bytes":9,"samples":{"dddddddd":[[0,1,0,5,0,0,0,0],[30,1,9,5,7,7,7,7]]}}'
    report = msgspec.json.decode(old, type=UsageReport)
    evidence = evidence_of(inventory.vms[DB], inventory, replicas, report, {}, 30)
    answer = diagnose(dataclasses.replace(evidence, state="running"), UNRESTRICTED)
    assert answer.says == "Not measured: n1 runs a release that does not measure waits."
    assert {line.share for line in answer.waits} == {None}
    assert b"wait" not in render_usage(inventory, replicas, {"n1": report}, TENANT)


def test_the_hint_for_a_misspelled_name_suggests_no_hidden_vm(monkeypatch: pytest.MonkeyPatch) -> None:
    def hint(actor: Actor) -> str:
        with pytest.raises(NoSuchVm) as refusal:
            asyncio.run(collection.why_slow(None, "secre@bank", 30, None, actor))
        return refusal.value.hint

    monkeypatch.setattr(collection, "read_cluster", AsyncMock(return_value=cluster()))
    assert [SECRET in hint(actor) for actor in (UNRESTRICTED, user_without("vm.read", SECRET))] == [True, False]


def test_only_the_volumes_on_the_same_drive_are_neighbours() -> None:
    inventory, replicas, loads = cluster()
    (drive,) = evidence_of(inventory.vms[DB], inventory, replicas, None, loads, 30).drives
    assert (drive.path, drive.users) == ("/mnt/d", {DB: BUSY})


def test_the_metrics_of_a_tenant_have_only_its_own_waits_and_drives() -> None:
    inventory, replicas, loads = cluster()
    samples = {letter * 8: [Sample(0, 1, 0, 0, waits=Waits(cpu=3.0))] for letter in "ds"}
    reports = {"n1": UsageReport(cpus=1, memory_bytes=1, samples=samples)}
    page = render_usage(inventory, replicas, reports, TENANT) + render_drives(inventory, replicas, loads, TENANT)
    assert b'vm_wait_seconds_total{project="shop",resource="cpu",uuid="dddddddd",vm="db@shop"} 3.0' in page
    assert b'vm_drive_seconds_total{project="shop",server="n1-a",uuid="dddddddd",vm="db@shop"} 8.0' in page
    assert b"secret" not in page


def test_a_server_reports_no_old_totals_as_recent_use() -> None:
    def load(disk: str, syncs: int, began_s: float = 0.0) -> VolumeLoad:
        return VolumeLoad(disk, "", DriveUse(syncs=syncs), began_s=began_s)

    later = [load("kept", 9), load("reloaded", 2, float("inf")), load("was-silent", 500)]
    readings, has_read = iter([[load("kept", 5), load("reloaded", 70)], later]), asyncio.Event()

    async def read() -> list[VolumeLoad]:
        has_read.set()
        return next(readings)

    async def report() -> LoadReport:
        history = LoadHistory(read)
        async with in_background(history.run()):
            await has_read.wait()
        return await history.report(30)

    assert {it.disk: it.use.syncs for it in asyncio.run(report()).volumes} == {"kept": 4, "reloaded": 2}
