"""Incidents and expected storage servers are stored, so they outlast the records that have shown them."""

import pytest
from msgspec.structs import replace
from stories import Story

from plasmacloud.cli.status.screen import screen
from plasmacloud.cli.storage.pool_listing import pools_plain, print_pools
from plasmacloud.client import Txn
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.vm_list_page import uptime_of
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.devices import GuestStatus
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.incidents import INCIDENTS, RecoveryState
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.tasks.history_recorder import HistoryRecorder
from plasmacloud.vmc.tasks.incidents import KEPT_PER_KIND

SERVER = DiskServer(name="s3", pool="default", address="h3:1", host="h3", drives=(DriveStatus(path="/mnt/ssd"),))
SERVER_KEY = f"{records.SERVERS}default/s3"


class Recorded(Story):
    """A story whose controller keeps the history."""

    def __init__(self, **gib: int) -> None:
        super().__init__()
        self.recorder = HistoryRecorder()
        self.run(**gib)

    def record(self) -> None:
        store, now_ns = self.cluster.store, int(self.cluster.now_s * 1e9)
        store.commit(Txn().then(*self.recorder.writes(store.view, now_ns)))
        assert self.recorder.writes(store.view, now_ns + 10**9) == [], "the history does not settle"

    def lose(self, host: str) -> None:
        self.cluster.lose(host)
        self.recorder.note(self.cluster.store.view, [records.ALIVE + host], int(self.cluster.now_s * 1e9))

    def bring_back(self, host: str) -> None:
        self.cluster.boot(host, memory_mib=30 << 10)
        self.recorder.note(self.cluster.store.view, [records.ALIVE + host], 0)

    def erase(self, vm: str) -> None:
        for key in [key for key in self.cluster.store.view if vm in key.split("/")]:
            self.cluster.store.delete(key)

    def page(self, path: str) -> str:
        scene = PageContext(snapshot=self.snapshot(), overview=self.look())
        return str(document(draw(path, scene), scene))


def test_a_failover_stays_as_it_happened_after_its_vms_are_deleted() -> None:
    story = Recorded(db1=14, db2=8, db3=8, web1=4, web2=4, web3=4)
    story.lose("h1")
    story.record()
    story.cluster.settle(after_s=1)
    story.record()
    (incident,), figure = story.look().incidents, story.look().verdict.figures[0]
    assert (incident.what, incident.back, incident.ended_ns) == ("h1 died", len(incident.returns), 0)

    for each in incident.returns:
        story.erase(each.vm)
    story.recorder = HistoryRecorder()  # The controller has changed too.
    story.pass_time(600)
    story.record()
    assert story.look().incidents == (incident,)
    assert story.look().verdict.figures[0] == figure
    assert "1 recorded" in story.page("/incidents")
    assert f"/vms/{incident.returns[0].vm}" not in story.page(f"/incidents/{incident.id}")
    assert f"h1 died, {incident.back} of {incident.back} back" in " ".join(screen(story.look()))


def test_each_loss_of_a_host_without_vms_is_one_incident() -> None:
    story = Recorded()
    for _ in range(2):
        story.lose("h2")
        for _ in range(3):
            story.record()
            story.pass_time(100)
        story.bring_back("h2")
        story.record()
    incidents = story.look().incidents
    assert [(it.what, bool(it.ended_ns)) for it in incidents] == [("h2 stopped responding", True)] * 2
    assert "no VM had to move" in story.page(f"/incidents/{incidents[0].id}")


def test_a_vm_that_is_deleted_while_it_waits_ends_its_recovery() -> None:
    story = Recorded(db1=28, db2=28, db3=28)
    story.lose("h1")
    story.cluster.settle(after_s=1)
    story.record()
    (waiting,) = story.look().incidents[0].returns
    assert waiting.way is RecoveryState.WAITS
    story.erase(waiting.vm)
    story.record()
    assert [(it.vm, it.way) for it in story.look().incidents[0].returns] == [(waiting.vm, RecoveryState.OVER)]


def test_the_history_is_bounded_and_a_flapping_host_displaces_no_failover() -> None:
    story = Recorded(db1=4)
    story.lose("h1")
    story.cluster.settle(after_s=1)
    for _ in range(KEPT_PER_KIND + 5):
        story.bring_back("h1")
        story.record()
        story.pass_time(10)
        story.lose("h1")
        story.record()
    assert sum(key.startswith(INCIDENTS) for key in story.cluster.store.view) == KEPT_PER_KIND + 1
    assert story.look().incidents[-1].what == "h1 died"


def test_an_offline_server_stays_listed_until_it_is_replaced(capsys: pytest.CaptureFixture[str]) -> None:
    story = Recorded()
    story.cluster.put(SERVER_KEY, SERVER)
    story.record()
    assert story.snapshot().placement.state_of(SERVER) == "ok"
    story.lose("h3")
    assert story.snapshot().placement.state_of(SERVER) == "unreachable"

    story.cluster.store.delete(SERVER_KEY)
    story.record()
    now = story.snapshot()
    assert [(it.path, it.state) for server in now.disks.listed for it in server.drives] == [("/mnt/ssd", "offline")]
    assert "no answer from h3" in story.page("/storage")
    assert [it["name"] for it in pools_plain(now.placement)[0]["offline_servers"]] == ["s3"]
    print_pools(now.placement)
    assert ["s3", "default", "h3", "-", "-", "-", "0", "offline"] in map(
        str.split, capsys.readouterr().out.splitlines()
    )

    story.cluster.put(f"{records.SERVERS}default/new", replace(SERVER, name="new"))
    story.record()
    assert [server.name for server in story.snapshot().disks.listed] == ["new"]


def test_the_uptime_begins_again_at_a_reset() -> None:
    story = Recorded(db1=4)
    story.pass_time(7200)
    scene = PageContext(snapshot=story.snapshot(), overview=story.look())
    vm = scene.snapshot.inventory.vms["db1"]
    reset = replace(vm.report, guest=GuestStatus(rebooted_ns=scene.overview.now_ns - 300 * 10**9))
    assert [uptime_of(scene, each) for each in (vm, replace(vm, report=reset))] == ["2 h", "5 min"]


def test_the_verdict_is_not_green_before_the_store_has_been_asked_about_a_lost_host() -> None:
    story = Recorded()
    story.lose("h3")
    assert build_overview(story.snapshot(unchecked=("h3",))).verdict.headline == "h3 stopped responding"


def test_a_draining_host_says_how_many_vms_are_left_and_then_why_it_is_drained() -> None:
    story = Recorded(db1=4, db2=4, db3=4, db4=4)
    story.cluster.put(records.DRAINS + "h1", records.Drain(reason="new memory"))
    story.cluster.decide()
    assert "h1 is draining, 2 VMs left (new memory)" in story.page("/hosts/h1")
    assert "it has no VMs" not in story.page("/hosts/h1")
    story.cluster.settle(after_s=1)
    assert "h1 is drained (new memory)" in story.page("/hosts/h1")
    assert "drained (new memory)" in story.page("/")
