"""What the pages say on `plasma up --vms` during long work, and while a machine is lost."""

import signal
from pathlib import Path

import pytest
from form_steps import open_form, row, submit
from playwright.sync_api import Page, expect
from up_cluster import UpCluster

from plasmacloud.backup.jobs.store import DESTINATIONS
from plasmacloud.base.process_info import pid_namespace, processes_of
from plasmacloud.base.process_tree import send
from plasmacloud.vmc.model.incidents import INCIDENTS
from support.cloud import cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout]


def test_a_drain_is_shown_with_its_reason(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "ticker", "moved")
    (host,) = cluster.qemus("moved")
    page.goto(f"{cluster.url}/hosts/{host}")
    submit(open_form(page, "Drain", reason="new memory"), "Draining")
    expect(page.locator("#verdict")).to_contain_text(f"{host} is drained (new memory)")
    cluster.wait_until(lambda: host not in cluster.qemus("moved"), "QEMU has left the host")
    cluster.plasma.ok("host", "undrain", host)
    cluster.plasma.ok("vm", "delete", "--force", "--purge", "--yes", "moved")


def test_a_disk_that_the_guest_does_not_release_is_detaching(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "ticker", "holder")
    cluster.plasma.ok("vm", "disk", "create", "holder", "1MiB", "--name", "data")
    page.goto(f"{cluster.url}/vms/holder/hardware")
    submit(open_form(row(page, "disks", "data"), "Detach"), "Requested, but not finished yet")
    expect(row(page, "disks", "data")).to_contain_text("detaching")
    expect(row(page, "disks", "data").get_by_role("button", name="Delete")).to_have_count(0)
    cluster.plasma.ok("vm", "stop", "--force", "holder")
    expect(row(page, "disks", "data")).to_contain_text("detached")
    cluster.plasma.ok("vm", "delete", "--purge", "--yes", "holder")


def test_a_live_restore_is_reported_as_done_once_the_pool_has_its_data(
    cluster: UpCluster, admin_page: Page, tmp_path: Path
) -> None:
    page, key = admin_page, str(tmp_path / "backup.key")
    cluster.plasma.ok("backup", "key", key)
    cluster.plasma.ok("backup", "destination", "create", "default", str(tmp_path / "nas"), "--key-file", key)
    cluster.wait_until(
        lambda: '""' in cluster.plasma("kv", "get", "--prefix", DESTINATIONS).stdout, "a machine reads it"
    )
    cluster.plasma.ok("vm", "create", "ticker", "saved")
    cluster.admin.ok("vm", "backup", "create", "saved")
    page.goto(f"{cluster.url}/vms/saved/backups")
    dialog = open_form(page.locator(".vm-backups tbody tr"), "As a copy", live=True)
    dialog.locator("[name=name]").fill("saved")
    expect(dialog.locator("#preview")).to_contain_text("it would fail: VM saved already exists")
    dialog.locator("[name=name]").fill("saved-copy")
    dialog.locator("[type=submit]").click()
    expect(page.locator("#answer")).to_contain_text("Restored the backup")
    assert cluster.plasma.json("vm", "show", "saved-copy")["copies"]["restore"] is None
    (task,) = cluster.plasma.json("task", "history", "saved-copy", "--kind", "restore")
    assert (task["state"], task["message"].split()[0]) == ("succeeded", "restored")
    for name in ("saved", "saved-copy"):
        cluster.plasma.ok("vm", "delete", "--force", "--purge", "--yes", name)


def test_a_lost_machine_stays_listed_and_its_failover_outlives_the_vm(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "ticker", "victim", "--hosts", "h2,h3")
    cluster.wait_until(lambda: cluster.plasma.json("vm", "show", "victim")["protected"], "the VM is protected")
    (host,) = cluster.qemus("victim")
    page.goto(f"{cluster.url}/storage")
    # The machine is frozen, because it would reboot at once after a power cut.
    send(signal.SIGSTOP, processes_of(pid_namespace(cluster.up.machine_pid(host))))
    try:
        expect(page.locator("#servers tr").filter(has_text="offline")).to_contain_text(host)
        assert [it["host"] for it in cluster.plasma.json("pool", "list")["pools"][0]["offline_servers"]] == [host]
        page.goto(f"{cluster.url}/incidents")
        incident = page.locator("#incidents tr").filter(has_text=f"{host} died")
        expect(incident).to_contain_text("1 of 1")
        before = incident.inner_text()
        cluster.wait_until(
            lambda: '"back"' in cluster.plasma("kv", "get", "--prefix", INCIDENTS).stdout, "it is stored"
        )
        cluster.plasma.ok("vm", "delete", "--force", "--yes", "victim")
        page.reload()
        assert incident.inner_text() == before
    finally:
        cluster.up.cut_power(host)
