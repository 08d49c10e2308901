"""Three steps in a browser give backups from which a cluster is restored from nothing, out of a pulled copy."""

import shutil

import pytest
from browser_cloud import ADMIN, browser_cloud
from form_steps import SCREENSHOTS, open_form, row, submit
from playwright.sync_api import expect

from plasmacloud.sandbox.cloud.plan import roles
from support.cli import Cli
from support.cloud import Cloud, cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout]
MACHINE = roles("store", "identity", "host", "backup", pool={"replicas": 1}, console={"iam": True})


def test_a_lost_cluster_is_restored_from_a_copy_of_its_wiped_destination(tmp_path):
    nas, vault, key_file = tmp_path / "nas", tmp_path / "vault", tmp_path / "saved.key"
    with browser_cloud(tmp_path / "old", MACHINE) as cloud, cloud.page(ADMIN, "/backups") as page:
        cloud.plasma("vm", "create", "ticker", "web", "--memory", "16MiB")
        dialog = open_form(page, "Add destination", place=str(nas))
        key_file.write_text(dialog.locator("[name=key]").input_value())
        submit(dialog, "Added the destination default")
        submit(open_form(page, "Confirm key", key=key_file.read_text()), "Confirmed the key of default")
        submit(open_form(page, "Add a job", job="nightly", at="02:30"), "Created the backup job")
        submit(open_form(page, "Run now"), "Requested a run")
        expect(row(page, "other-sources", "machines/control")).to_contain_text("recent")
        expect(row(page, "destinations", "default")).to_contain_text("used")
        expect(page.locator("#verdict .pass")).to_contain_text("1 of 1 VMs have a recent backup")
        if SCREENSHOTS:
            page.screenshot(path=f"{SCREENSHOTS}/backups-protected.png", full_page=True)

        Cli().ok("backup", "copy", nas, vault)
        shutil.rmtree(nas)
        submit(open_form(page, "Run now"), "Requested a run")
        expect(page.locator("#verdict")).to_contain_text("Backups are failing")
        page.goto(cloud.url)
        expect(page.locator("#backups")).to_contain_text("Backups are failing")
        if SCREENSHOTS:
            page.screenshot(path=f"{SCREENSHOTS}/backups-failing.png")
        assert cloud.script_errors == []
    shutil.rmtree(tmp_path / "old")

    with Cloud(tmp_path / "new", {"control": MACHINE}, tls=False) as cloud:
        cloud.init("control", "--from-backup", vault, "--key-file", key_file, "--disks-lost")
        plasma = cloud.on("control")
        plasma.ok("backup", "restore-all", vault, "--key-file", key_file)
        cloud.wait_until(lambda: plasma.json("vm", "show", "web")["state"] == "running", "the VM runs")
        assert "nightly" in plasma.ok("backup", "job", "list")
