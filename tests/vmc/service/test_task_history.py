"""The task history records results truthfully, stays bounded, and shows each user only their own part."""

import asyncio
from unittest.mock import AsyncMock

import msgspec
import pytest
from project_scenes import DIRECTORY, seen_by, two_projects
from unreliable_client import UnreliableClient, with_client
from vm_cluster import Cluster

from plasmacloud.base.errors import PlasmaError
from plasmacloud.client import OutcomeUnknown
from plasmacloud.cluster.records import MACHINES
from plasmacloud.common.tasks import store
from plasmacloud.common.tasks.origin import Origin, set_origin
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.common.tasks.records import (
    ALIVE,
    DONE,
    LOGS,
    MAX_LOG_LINES,
    PREFIX,
    OpenTask,
    TaskState,
    new_task,
    sanitize,
)
from plasmacloud.console.web.task_pages import tasks_panel
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.records import PROJECTS, Project
from plasmacloud.operations.task_recording import recording_in_cloud
from plasmacloud.vmc.controller.drain import lapse_s
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.drives import DriveStatus, VolumeMove, drain_key
from plasmacloud.vmc.model.live_restores import ARRIVALS, LiveRestore, RestoreProgress
from plasmacloud.vmc.model.replica_status import REBALANCES
from plasmacloud.vmc.model.scrubs import (
    SCRUB_REQUESTS,
    DataDamage,
    Problem,
    ScrubRequest,
    ScrubRun,
    ScrubStatus,
    ScrubSubject,
)
from plasmacloud.vmc.model.storage_records import Copies, DiskServer
from plasmacloud.vmc.service import task_history, vm_devices
from plasmacloud.vmc.service.task_history import TaskFilter, history_in, read_history, read_task, visible_tasks
from plasmacloud.vmc.tasks import goals
from plasmacloud.vmc.tasks.tracker import Tracker
from support.wait import wait_until_async


class TrackedCluster(Cluster):
    """A cluster with the VM ``web`` on h1, whose tracker sees the store after each decision of the controller."""

    def __init__(self, *, alike=True):
        super().__init__(alike=alike)
        self.elect()
        self.launch("web")
        self.settle()

    def elect(self):
        self.tracker, self.seen = Tracker(self.store.revision), {}

    def decide(self):
        super().decide()
        self.track()

    def track(self):
        view = dict(self.store.view)
        self.tracker.update(view, [key for key in view | self.seen if view.get(key) != self.seen.get(key)], 10**18)
        self.seen, entries = view, list(self.tracker.unsaved.values())
        for entry in entries:
            self.store.commit(store.saving(entry))
        self.tracker.mark_saved(view, entries)

    def record(self, kind, subject, goal):
        self.store.commit(store.saving(goals.with_goal(new_task(kind, subject, "vm"), goal, "requested")))
        self.track()

    def request(self, kind, **changes):
        self.order("web", **changes)
        spec = self.vm("web").spec
        self.record(kind, "web", goals.VmGoal(*(getattr(spec, field) for field in goals.VmGoal.__struct_fields__)))

    def report(self, **fields):
        self.put(records.SERVERS + "default/s1", DiskServer(name="s1", pool="default", address="", **fields))

    def replicate(self, **fields):
        copies = Copies(vm="web", uuid="0", pool="default", epoch=1, server="s1", size_bytes=1, **fields)
        self.put(records.COPIES + "web-0", copies)

    def results(self):
        self.settle(after_s=1)
        return sorted(f"{task.kind} {task.state}" for task in history_in(self.store.view) if task.ended_ns)


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("stop", {"running": False}),
        ("restart", {"restarts": 1}),
        ("migrate", {"migrations": 1}),
        ("delete", {"running": False, "deleted": True}),
    ],
)
def test_a_request_runs_until_the_cluster_has_carried_it_out(kind, changes):
    cluster = TrackedCluster()
    cluster.request(kind, **changes)
    assert [task.state for task in history_in(cluster.store.view)] == ["running"]
    cluster.elect()
    assert cluster.results() == [f"{kind} succeeded"]


def test_a_refused_migration_fails_and_a_power_cut_is_a_warning():
    cluster = TrackedCluster(alike=False)
    cluster.request("migrate", migrations=1)
    cluster.settle()
    cluster.request("stop", running=False)
    cluster.decide()
    cluster.guest_ends("web", records.POWER_CUT, clean=True)
    assert cluster.results() == ["migrate failed", "stop warning"]


@pytest.mark.parametrize(("watched", "state"), [(True, "cancelled"), (False, "interrupted")])
def test_a_replaced_request_is_cancelled_only_if_the_tracker_saw_that(watched, state):
    cluster = TrackedCluster()
    cluster.request("restart", restarts=1)
    cluster.order("web", running=False)
    if not watched:
        cluster.elect()
    assert cluster.results() == [f"restart {state}"]


@pytest.mark.parametrize(("rollback", "state"), [("", "succeeded"), ("2:b", "cancelled")])
def test_a_rollback_ends_when_its_request_is_cleared_or_replaced(rollback, state):
    cluster = TrackedCluster()
    cluster.request("rollback", running=False, rollback="1:a", last_rollback="1:a")
    assert cluster.results() == []
    cluster.order("web", rollback=rollback)
    assert cluster.results() == [f"rollback {state}"]


def test_a_failover_is_recorded_once_although_the_leader_changes():
    cluster = TrackedCluster()
    cluster.lose("h1")
    cluster.decide()
    cluster.now_s += 1
    cluster.decide()
    for _ in range(2):
        cluster.elect()
        assert cluster.results() == ["failover succeeded"]


@pytest.mark.parametrize(("alike", "state"), [(True, "succeeded"), (False, "warning")])
def test_a_drain_warns_if_it_restarted_a_guest(alike, state):
    cluster = TrackedCluster(alike=alike)
    cluster.drain("h1")
    cluster.record("drain", "h1", goals.DrainGoal(0, ("web",)))
    assert cluster.results() == [f"drain {state}", "evacuate succeeded"]


def test_a_drain_fails_if_the_other_hosts_stay_away():
    cluster = TrackedCluster()
    for host in ("h2", "h3"):
        cluster.lose(host)
    cluster.drain("h1")
    cluster.record("drain", "h1", goals.DrainGoal(0, ("web",)))
    assert cluster.results() == []
    assert cluster.tracker.has_deadlines
    cluster.tracker.update(cluster.store.view, (), 10**18 + int(2 * lapse_s() * 1e9))
    assert cluster.results() == ["drain failed"]
    assert not cluster.tracker.has_deadlines


def test_a_rebalance_ends_with_its_replica_sync():
    cluster = TrackedCluster()
    cluster.replicate(replica="s2")
    cluster.store.put(REBALANCES + "default", b"{}")
    cluster.record("rebalance", "default", goals.RebalanceGoal({"web-0": "s2"}))
    assert cluster.results() == []
    cluster.replicate(replica="s2", in_sync=True)
    cluster.store.delete(REBALANCES + "default")
    assert cluster.results() == ["copy succeeded", "rebalance succeeded"]


def test_a_drive_drain_ends_when_its_volume_has_moved():
    cluster = TrackedCluster()
    cluster.replicate()
    cluster.report(drives=(DriveStatus(path="/a", files=1),), moving=VolumeMove(disk="web-0", volume="", target="/b"))
    cluster.store.put(drain_key("s1", "/a"), b"")
    cluster.record("drain-drive", "default", goals.DriveDrainGoal("s1", "/a"))
    assert cluster.results() == []
    cluster.report(drives=(DriveStatus(path="/a", draining=True), DriveStatus(path="/b", volumes={"web-0": ("",)})))
    assert cluster.results() == ["drain-drive succeeded", "move-volume succeeded"]


@pytest.mark.parametrize(("later_class", "state"), [("ssd", "succeeded"), ("hdd", "cancelled")])
def test_a_requested_disk_move_is_one_task_of_its_user(monkeypatch, later_class, state):
    cluster = TrackedCluster()
    cluster.order("web", disk_class="ssd")
    spec = cluster.vm("web").spec
    copies = Copies(vm="web", uuid=spec.uuid, pool="default", epoch=1, server="s1", size_bytes=1)
    cluster.put(records.COPIES + spec.disk, copies)
    monkeypatch.setattr(vm_devices.vms, "change", AsyncMock(return_value=spec))
    monkeypatch.setattr(goals, "commit", AsyncMock(side_effect=lambda _, txn, __: cluster.store.commit(txn)))

    async def request():
        set_origin(Origin("ann", "api"))
        await vm_devices.set_drive_class(None, "web", "root", "ssd")

    asyncio.run(request())
    slow = DriveStatus(path="/a", drive_class="hdd", volumes={spec.disk: ("",)})
    for moving in (None, VolumeMove(disk=spec.disk, volume="", target="/b")):
        cluster.report(drives=(slow,), moving=moving)
        assert cluster.results() == []
    cluster.order("web", disk_class=later_class)
    cluster.report(drives=(msgspec.structs.replace(slow, path="/b", drive_class="ssd"),))
    assert cluster.results() == [f"move-volume {state}"]
    assert [(task.started_by, task.uuid) for task in history_in(cluster.store.view)] == [("ann (api)", spec.uuid)]


def test_the_history_of_a_vm_follows_its_uuid(vm_store):
    def finished(kind, name, uuid, at_ns):
        task = new_task(kind, name, "vm", at_ns=1, uuid=uuid)
        return store.saving(OpenTask(task).with_result(TaskState.SUCCEEDED, "", at_ns))

    async def main(client):
        spec = records.VmSpec(name="erp@shop", uuid="new", image="", created_ns=10)
        await client.put(records.VMS + spec.name, records.encode_record(spec))
        await store.commit(client, finished("before-rename", "draft@shop", "new", 11))
        await store.commit(client, finished("predecessor", "erp@shop", "old", 11))
        await store.commit(client, finished("early-without-uuid", "erp@shop", "", 9))
        old_format = b'{"id":"a","kind":"without-uuid","subject":"erp@shop","subject_type":"vm","ended_ns":11}'
        await client.put(DONE + "a", old_format[:-1] + b',"state":"succeeded"}')

        async def kinds(**conditions):
            return {task.kind for task in await read_history(client, TaskFilter(**conditions), 9)}

        assert await kinds(subject="erp", project="shop") == {"before-rename", "without-uuid"}
        assert await kinds(subject="erp@shop") == {"before-rename", "without-uuid"}
        await client.delete(records.VMS + spec.name)
        assert await kinds(subject="erp@shop") == {"predecessor", "early-without-uuid", "without-uuid"}

    with_client(vm_store, main)


def test_the_page_of_a_vm_has_its_tasks_under_an_earlier_name_but_not_its_predecessors():
    story = two_projects()
    own = new_task("migrate", "draft@shop", "vm", uuid=story.snapshot().inventory.vms["web@shop"].spec.uuid)
    foreign = new_task("stop", "web@shop", "vm", uuid="another")
    panel = str(tasks_panel(seen_by(story, "owner", tasks=lambda: [own, foreign]), "vm", "web@shop"))
    assert (own.id in panel, foreign.id in panel) == (True, False)


def test_a_scrub_ignores_the_previous_result_and_fails_on_damage():
    cluster, run = TrackedCluster(), ScrubRun(started_ns=1)
    cluster.report(scrub=ScrubStatus(running=run))
    cluster.track()
    cluster.report(scrub=ScrubStatus(last=run))
    cluster.put(SCRUB_REQUESTS + "default", ScrubRequest(id="new"))
    cluster.record("scrub", "default", goals.ScrubGoal(("s1",), "new"))
    assert cluster.results() == ["scrub succeeded"]
    damage = DataDamage(subject=ScrubSubject("disk", "web-0"), problem=Problem.CHECKSUM, offset=0, chunks=1)
    cluster.report(scrub=ScrubStatus(request="new", last=run, damage=(damage,)))
    assert cluster.results() == ["scrub failed", "scrub succeeded"]


def test_running_tasks_are_kept_while_they_fill_at_most_half_of_the_history():
    running = [new_task("copy", "web", "vm", at_ns=at_ns) for at_ns in (1, 2, 3)]
    finished = [msgspec.structs.replace(running[0], kind=kind, state=TaskState.FAILED) for kind in "abcd"]
    assert store.choose_expired(running + finished, 6) == finished[:1]
    assert store.choose_expired(running + finished, 4) == running[:1] + finished[:2]


def test_a_log_is_bounded_and_has_no_credentials():
    entry = OpenTask(new_task("upload", "debian", "image"))
    for number in range(200):
        entry = entry.with_line(str(number), 0)
    assert (len(entry.log), entry.log[0].text, entry.log[-1].text) == (MAX_LOG_LINES, "0", "199")
    text = sanitize("https://ann:hush@nas/hush?sig=hush password=hush\nplasma-api_0a_hush")
    assert text == "https://nas password=*** plasma-api_0a…"


def test_users_see_neither_other_projects_nor_earlier_projects_nor_other_users():
    cluster = Cluster(0)
    cluster.put(PROJECTS + "shop", Project(name="shop", created_s=1.0))
    subjects = [("web@shop", "vm", 2 * 10**9), ("old@shop", "vm", 1), ("db@rival", "vm", 0), ("h1", "host", 0)]
    tasks = [new_task("stop", name, kind, origin=Origin("owner", "api"), at_ns=at_ns) for name, kind, at_ns in subjects]

    def seen_by(user):
        return visible_tasks(tasks, Actor.of(user, lambda: DIRECTORY), cluster.store.view)

    assert seen_by("auditor") == tasks
    assert seen_by("owner") == tasks[:1]
    assert seen_by("guest") == [msgspec.structs.replace(tasks[0], user="")]
    assert seen_by("wall") == []


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (PlasmaError("full"), "failed"),
        (KeyError("hush"), "failed"),
        (OutcomeUnknown("lost"), "interrupted"),
        (asyncio.CancelledError(), "cancelled"),
    ],
)
def test_an_error_becomes_the_result(vm_store, error, state):
    async def main(client):
        with pytest.raises(type(error)):
            async with recording(client, "clone", "web") as task:
                raise error
        details = await read_task(client, task.entry.task.id)
        assert details.task.state == state
        assert "hush" not in str(details)

    with_client(vm_store, main)


def test_a_task_without_its_lease_is_interrupted_until_its_process_reports_a_result(vm_store):
    async def main(client):
        async with recording(client, "restore", "web") as task:
            task_id = task.entry.task.id
            alive = await wait_until_async(lambda: client.get(ALIVE + task_id))
            assert (await read_task(client, task_id)).task.state == "running"
            await client.delete(alive.first.key)  # The store does this when the lease expires.
            assert (await read_task(client, task_id)).task.state == "interrupted"
        assert not await store.commit(client, store.saving(task.entry))
        assert (await read_task(client, task_id)).task.state == "succeeded"

    with_client(vm_store, main)


@pytest.mark.parametrize("has_tracker", [False, True])
def test_a_reader_waits_briefly_for_a_result_that_a_later_request_hides(vm_store, monkeypatch, has_tracker):
    entry = goals.with_goal(new_task("migrate", "gone", "vm"), goals.VmGoal("u", True, 0, 0, 1, ""), "requested")
    monkeypatch.setattr(task_history, "_RESULT_S", 0)

    async def read_then_track(client, *prefixes):
        view = await store.read_records(client, *prefixes)
        if has_tracker and records.PREFIX in prefixes:
            await store.commit(client, store.saving(entry.with_result(TaskState.SUCCEEDED, "migrated", 1)))
        return view

    async def main(client):
        await store.commit(client, store.saving(entry))
        monkeypatch.setattr(task_history, "read_records", read_then_track)
        tasks = await read_history(client, TaskFilter(subject="gone"), 9)
        await client.delete(PREFIX, prefix=True)
        assert [task.state for task in tasks] == ["succeeded" if has_tracker else "running"]

    with_client(vm_store, main)


def test_an_operation_succeeds_although_the_history_cannot_be_written(vm_store):
    async def main(client):
        cut_off = UnreliableClient(client)
        cut_off.away = True
        async with recording(cut_off, "export", "unrecorded"):
            pass
        assert await read_history(client, TaskFilter(subject="unrecorded"), 1) == []

    with_client(vm_store, main)


def test_a_busy_project_displaces_only_its_own_oldest_tasks(vm_store, monkeypatch):
    monkeypatch.setattr(store, "MAX_TASKS", 4)
    monkeypatch.setattr(store, "_PRUNED_AT_ONCE", 2)

    async def main(client):
        await client.delete(PREFIX, prefix=True)
        for at_ns, name in enumerate(("quiet", "a@busy", "b@busy", "c@busy", "d@busy"), 1):
            entry = OpenTask(new_task("stop", name, "vm", at_ns=at_ns)).with_result(TaskState.SUCCEEDED, "", at_ns)
            await store.commit(client, store.saving(entry))
        assert [task.subject for task in await read_history(client, TaskFilter(), 9)] == ["d@busy", "quiet"]
        assert len(await client.get(LOGS, prefix=True)) == 2

    with_client(vm_store, main)


def test_maintenance_is_recorded_only_in_the_store_of_a_cloud(vm_store):
    async def main(client):
        for subject in ("standalone", "cloud"):
            async with recording_in_cloud(client, "heal", subject, "bucket"):
                await client.put(MACHINES + "n1", "{}")
        await client.delete(MACHINES + "n1")
        assert [task.subject for task in await read_history(client, TaskFilter(kind="heal"), 9)] == ["cloud"]

    with_client(vm_store, main)


def test_a_live_restore_runs_with_its_total_until_all_data_has_arrived():
    cluster, rollback = TrackedCluster(), f"1:{LiveRestore('nightly-1', 'web', '', ('',), 'default')}"
    cluster.request("restore", rollback=rollback, last_rollback=rollback)
    spec = cluster.vm("web").spec
    copies = Copies(vm="web", uuid=spec.uuid, pool="default", epoch=1, server="s1", restored=rollback)
    cluster.put(records.COPIES + spec.disk, msgspec.structs.replace(copies, volumes={ARRIVALS: 1}))
    cluster.report(restores={spec.disk: RestoreProgress(rollback=rollback, done_bytes=29, total_bytes=100)})
    assert cluster.results() == []
    (task,) = history_in(cluster.store.view)
    assert (task.state, task.done_bytes, task.total_bytes) == ("running", 29, 100)
    cluster.put(records.COPIES + spec.disk, copies)
    assert cluster.results() == ["restore succeeded"]


def test_a_forced_stop_says_so_and_is_not_credited_to_the_shutdown_that_it_has_replaced():
    cluster = TrackedCluster()
    cluster.request("stop", running=False)
    cluster.request("stop", force=True)
    cluster.decide()
    cluster.guest_ends("web", records.POWER_CUT, clean=True)
    assert cluster.results() == ["stop cancelled", "stop succeeded"]
    assert "powered off without a guest shutdown" in [task.message for task in history_in(cluster.store.view)]


def test_a_task_that_the_cluster_continues_stays_open_with_its_goal():
    recorder = TaskRecorder(OpenTask(new_task("restore", "web", "vm")))
    recorder.expect(100)
    recorder.count(29)
    assert (recorder.entry.task.done_bytes, recorder.entry.task.total_bytes) == (29, 100)
    recorder.continue_with({"type": "vm"})
    assert (recorder.finish(None).task.state, recorder.finish(None).goal) == ("running", {"type": "vm"})
    assert recorder.finish(PlasmaError("no space")).task.state == "failed"
