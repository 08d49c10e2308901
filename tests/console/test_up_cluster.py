"""What the pages say, compared with QEMU and the pool, on one shared cluster of `plasma up --vms`.

Each test uses names of its own, and leaves all machines running and no guest.
"""

from pathlib import Path

import pytest
from form_steps import find, open_form, row, submit
from https_proxy import https_proxy
from playwright.sync_api import Page, expect
from up_cluster import UpCluster

from support.browser import click
from support.cloud import cloud_timeout

pytestmark = [pytest.mark.extended, cloud_timeout]


def test_a_vm_runs_where_and_as_its_page_says(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    page.goto(f"{cluster.url}/vms")
    submit(open_form(page, "Create VM", image="ticker", name="first", memory="96MiB"), "Created first")
    expect(page.locator("#state")).to_contain_text("running on")
    (host,) = cluster.qemus("first")
    expect(page.locator("#state")).to_contain_text(f"running on {host}")
    expect(page.locator("#facts")).to_contain_text("96 MiB")
    assert cluster.qemu_option("first", "-m").startswith("size=96M")
    cluster.wait_until(lambda: len(cluster.replicas("first")) == 2, "the pool has two replicas")

    submit(open_form(page, "Stop", force=True), "first is stopped")
    assert cluster.qemus("first") == {}


def test_a_user_with_one_project_deletes_and_restores_a_vm_through_an_https_proxy(
    cluster: UpCluster, tmp_path: Path
) -> None:
    cluster.admin.ok("iam", "project", "create", "solo")
    cluster.add_user("sam", "admin", "solo")
    with (
        https_proxy(tmp_path, cluster.url) as url,
        cluster.page("sam", "/vms", url=url, ignore_https_errors=True) as page,
    ):
        assert all(cookie["secure"] for cookie in page.context.cookies())
        dialog = open_form(page, "Create VM", image="ticker", name="till", cpus="0")
        click(dialog.locator("[type=submit]"))
        expect(dialog.get_by_role("alert")).to_contain_text("vCPUs must be a whole number from 1 to")
        expect(dialog.locator("[name=cpus]")).to_be_focused()
        dialog.locator("[name=cpus]").fill("1")
        submit(dialog, "Created till@solo")
        find(page, "till console")
        expect(page.locator(".serial .xterm-rows")).to_contain_text("T0000")  # The WebSocket passes the proxy.
        expect(page.locator("#console")).to_contain_text("The graphical screen is off")
        (host,) = cluster.qemus("till@solo")
        expect(page.locator("#state")).to_contain_text(f"running on {host}")

        find(page, "delete vm till")
        dialog = page.get_by_role("dialog")
        dialog.locator("#retype").fill("till@solo")
        click(dialog.locator("[name=force]"))
        submit(dialog, "Deleted till@solo")
        assert cluster.qemus("till@solo") == {}
        assert cluster.replicas("till@solo"), "the trash keeps the disk"
        submit(open_form(row(page, "trash", "till@solo"), "Restore"), "Restored till@solo from the trash")
        expect(row(page, "vms", "till@solo")).to_contain_text("stopped")

        cluster.plasma.ok("vm", "delete", "till@solo", "--yes")
        submit(open_form(row(page, "trash", "till@solo"), "Purge", retype="till@solo"), "Purged till@solo")
        cluster.wait_until(lambda: not cluster.replicas("till@solo"), "the pool has deleted the disk")
    assert cluster.script_errors == []
