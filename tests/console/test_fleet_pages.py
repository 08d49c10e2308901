"""The VM list, the host page and the creation form show what an operator of many VMs needs."""

import re

from msgspec.structs import replace
from project_scenes import DIRECTORY, seen_by, two_projects
from stories import Story

from plasmacloud.base.store_keys import IMAGES
from plasmacloud.cluster import records as machines
from plasmacloud.console.server.host_usage import usage_between
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.vm_tabs import TABS
from plasmacloud.vmc.host.usage.samples import Sample, UsageReport
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.image_catalog import CatalogEntry
from plasmacloud.vmc.model.storage_records import DiskServer, PoolRecord


def test_the_list_shows_address_and_load_and_an_uptime_that_survives_a_migration():
    story = Story()
    story.cluster.launch("web", cpus=2, ip=("10.0.0.5/24",))
    story.run(idle=1)
    story.pass_time(7200)
    story.cluster.order("web", migrations=1)
    story.cluster.order("idle", restarts=1)
    story.cluster.settle()
    before, now = (
        {story.cluster.owner("web").host: UsageReport(cpus=4, memory_bytes=1, samples={"uuid-of-web": [sample]})}
        for sample in (Sample(0, 2, 0, 0), Sample(10, 2, 5, 0))
    )
    scene = seen_by(story, "root", usage=usage_between(before, now), query={"sort": "load"})
    _, _, web, idle = draw("/vms", scene).parts["vms"].split("<tr>")
    assert re.search(r"10\.0\.0\.5.*25%.*>2 h<", web)
    assert "&lt; 1 min" in idle


def test_bulk_actions_follow_the_role():
    def offered(user):
        return set(re.findall(r'data-bulk="vm (\w+)', draw("/vms", seen_by(Story(), user)).parts["bulk"]))

    assert offered("guest") == set()
    assert offered("owner") - offered("oncall") == {"delete"}


def test_the_host_page_shows_its_own_address_roles_and_drives():
    story = Story()
    machine = machines.MachineRecord(name="h1", address="10.0.0.1", key="", roles=("store",))
    story.cluster.put(machines.MACHINES + "h1", machine)
    drive = DriveStatus(path="/mnt/ssd", free_bytes=1 << 40, total_bytes=4 << 40, problem="I/O error")
    server = DiskServer(name="s1", pool="default", address="", host="h1", drives=(drive,))
    story.cluster.put(records.SERVERS + "default/s1", server)
    parts = draw("/hosts/h1", seen_by(story, "root")).parts
    assert "10.0.0.1" in parts["facts"]
    assert re.search("store.*does not report.*/mnt/ssd.*75% of 4.TiB.*I/O error", parts["machine"])
    assert "/mnt/ssd" not in draw("/hosts/h2", seen_by(story, "root")).parts["machine"]


def test_the_creation_form_starts_with_a_real_image_and_a_nic():
    story, pool = Story(), PoolRecord(name="default", address="", images=("caller", "linux", "blank"))

    def command(user):
        story.cluster.put(records.POOLS + "default", pool)
        return re.search("plasma vm create ([^<]*)", render_dialog(FORMS["vm create"], seen_by(story, user), {}))[1]

    assert command("root") == "linux NAME --cpus 1 --network user"
    pool = replace(pool, images=(*pool.images, "data", "ubuntu"), unbootable={"data": "no boot sector"})
    story.cluster.launch("web", segment="bridge:br0")
    assert command("root") == "ubuntu NAME --cpus 1 --network bridge:br0"
    assert command("owner") == "linux NAME --cpus 1 --network lan"
    story.cluster.put(f"{IMAGES}default/ubuntu", CatalogEntry(version="1", shared=True))
    assert command("owner") == "ubuntu NAME --cpus 1 --network lan"


def test_the_counts_above_the_list_include_stopped_vms():
    story = Story()
    story.run(web=1)
    for name in ("old", "older"):
        story.cluster.launch(name, running=False)
    scene = seen_by(story, "root")
    assert re.search("3 VMs.*2 stopped.*1 running", draw("/vms", scene).parts["verdict"])
    assert "and 2 turned off" in draw("/", scene).parts["verdict"]


def test_a_stopped_vm_has_no_empty_panels_but_keeps_their_places_for_live_updates():
    story = Story()
    story.cluster.launch("web", running=False)
    stopped = seen_by(story, "root")
    story.cluster.order("web", running=True, notes="Ask Ann.")
    story.cluster.settle()
    running = seen_by(story, "root")
    for tab in TABS:
        assert draw(f"/vms/web/{tab}", stopped).parts.keys() == draw(f"/vms/web/{tab}", running).parts.keys()
    assert {name for name, part in draw("/vms/web", stopped).parts.items() if not part} == {"notes", "usage", "waits"}
    assert all(draw("/vms/web", running).parts.values())


def test_deletion_protection_disables_only_the_buttons_that_the_api_would_refuse():
    story = two_projects()
    story.cluster.order("db@shop", deletion_protection=True)

    def disabled(vm):
        html = "".join(draw(f"/vms/{vm}/snapshots", seen_by(story, "root")).parts.values())
        return re.findall(r' disabled[^>]*data-form="([^"]+)', html)

    assert disabled("db@shop") == ["vm delete", "vm snapshot rollback"]
    assert disabled("web@shop") == []


def test_a_machine_that_only_stores_has_a_page_and_its_drives_are_on_the_storage_page():
    story = Story()
    drives = (
        DriveStatus(path="/ssd", free_bytes=1 << 30, total_bytes=4 << 30),
        DriveStatus(path="/hdd", problem="EIO"),
    )
    server = DiskServer(name="s1", pool="default", address="", host="nas", drives=drives)
    story.cluster.put(f"{records.SERVERS}default/s1", server)
    scene = seen_by(story, "root")
    assert re.search("/hdd.*failed.*EIO.*/ssd.*75% of 4", draw("/storage", scene).parts["drives"])
    assert re.search('href="/hosts/nas".*/hdd: failed', draw("/hosts", scene).parts["machines"])
    assert 'data-form="pool drive drain"' in draw("/hosts/nas", scene).parts["machine"]
    assert draw("/hosts/absent", scene) is None


def test_only_a_stopping_vm_offers_to_power_it_off():
    story = Story()
    story.run(web=1)
    assert "Power off" not in draw("/vms/web", seen_by(story, "root")).parts["actions"]
    story.cluster.order("web", running=False)
    story.cluster.decide()
    assert "Power off" in draw("/vms/web", seen_by(story, "root")).parts["actions"]


def test_a_viewer_of_the_only_project_is_not_offered_the_graph_of_the_pools():
    directory = replace(DIRECTORY, projects={"default": DIRECTORY.projects["default"]})
    assert "usage" in draw("/storage", seen_by(Story(), "root", directory)).parts
    assert "usage" not in draw("/storage", seen_by(Story(), "wall", directory)).parts
