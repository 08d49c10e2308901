"""What the pages say, compared with QEMU and the pool, on one shared cluster of `plasma up --vms`.

Each test uses names of its own, and leaves all machines running and no guest.
"""

from pathlib import Path

import pytest
from form_steps import find, open_form, row, submit
from https_proxy import https_proxy
from playwright.sync_api import Locator, Page, expect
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


def test_a_change_is_pending_until_qemu_has_it(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "ticker", "pending", "--memory", "96MiB")
    page.goto(f"{cluster.url}/vms/pending")
    submit(open_form(page, "Edit", memory="128MiB"), "Saved pending")
    expect(page.locator("#facts")).to_contain_text("Memory: 96MiB → 128MiB")
    expect(page.locator("#facts")).to_contain_text("1 vCPU, 96 MiB")
    assert cluster.qemu_option("pending", "-m").startswith("size=96M")
    assert cluster.admin.json("vm", "show", "pending")["needs_restart"] == ["size"]

    submit(open_form(page, "Stop", force=True), "pending is stopped")
    cluster.plasma.ok("vm", "start", "pending")
    expect(page.locator("#facts")).to_contain_text("1 vCPU, 128 MiB")
    expect(page.locator("#facts")).not_to_contain_text("→")
    assert cluster.qemu_option("pending", "-m").startswith("size=128M")
    cluster.plasma.ok("vm", "stop", "--force", "pending")


def test_a_repeated_submission_adds_one_disk_and_activity_says_who_did_what(
    cluster: UpCluster, admin_page: Page
) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "ticker", "former", "--stopped")
    page.goto(f"{cluster.url}/vms/former/hardware")
    dialog = open_form(page, "Add disk", size="1MiB")
    page.route("**/v1/vms/former/disks", lambda route: (route.fetch(), route.abort()), times=1)
    dialog.locator("[type=submit]").click()
    expect(dialog.get_by_role("alert")).to_contain_text("may have taken effect")
    dialog.locator("[type=submit]").click()
    expect(page.locator("#answer")).to_contain_text("Added a disk")
    assert list(cluster.plasma.json("vm", "show", "former")["disks"]) == ["disk1"]

    page.goto("about:blank")  # The page of a name that is gone reloads itself.
    cluster.admin.ok("vm", "rename", "former", "present")
    page.goto(f"{cluster.url}/activity?q=present")
    change = page.locator("#history tr").filter(has_text="disk1: none → 1.0 MiB")
    expect(change).to_contain_text("former (now present)")
    expect(change).to_contain_text("ann (console)")
    page.get_by_label("Search the audit log").fill("former rename")
    page.get_by_role("button", name="Show entries").click()
    expect(page.locator("#audit tbody tr")).to_contain_text(["ann"])


def test_an_upload_is_called_cancelled_only_if_the_image_is_unchanged(
    cluster: UpCluster, admin_page: Page, tmp_path: Path
) -> None:
    page, file = admin_page, tmp_path / "swap.img"

    def stored() -> set[int]:
        return {path.stat().st_size for path in cluster.up.data.glob("h?/pool/images/.stored/*/swap.raw")}

    def upload(size_bytes: int) -> Locator:
        file.write_bytes((bytes(range(1, 256)) * 2 + b"\x55\xaa") * (size_bytes // 512))
        dialog = open_form(page, "Upload image", file=file)
        dialog.locator("summary").click()
        for option in ("replace", "data_disk"):
            dialog.locator(f"[name={option}]").check()
        dialog.locator("[type=submit]").click()
        return dialog

    page.goto(f"{cluster.url}/images")
    page.evaluate(
        "new MutationObserver(() => /no longer be cancelled/.test(dialog.textContent) && dialog.close())"
        ".observe(dialog, {childList: true, subtree: true})"
    )
    upload(1 << 20)
    expect(page.locator("#answer")).to_contain_text("Uploaded swap")
    before = stored()
    assert before

    page.reload()
    network = page.context.new_cdp_session(page)
    conditions = {"offline": False, "latency": 0, "downloadThroughput": -1}
    network.send("Network.emulateNetworkConditions", conditions | {"uploadThroughput": 64 << 10})
    dialog = upload(32 << 20)
    cluster.wait_until(lambda: "upload" in cluster.plasma.ok("task", "list"), "the upload is a task")
    dialog.get_by_role("button", name="Cancel").click()
    expect(page.locator("#answer")).to_contain_text("The upload was cancelled. Nothing was changed.")
    network.detach()
    assert stored() == before
