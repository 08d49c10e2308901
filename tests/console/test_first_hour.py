"""An administrator goes from an empty cluster to a verified backup, using only a browser."""

import pyotp
import pytest
from browser_cloud import browser_cloud
from console_browser import ADMIN, PASSWORD
from form_steps import SCREENSHOTS, needs_axe, open_form, problems_of, refused, row, submit
from playwright.sync_api import expect

from plasmacloud.sandbox.cloud.plan import roles
from support.browser import click
from support.cloud import cloud_timeout
from support.wait import wait_until

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout, needs_axe]
ECHO = bytes.fromhex("b03e baf803 ee 30e4 cd16 ebf6").ljust(510, b"\0") + b"\x55\xaa"
"""A boot sector that prints ">", and then copies its keyboard to its serial port."""
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 42
PASTED = r"""aZ09 ~!@#$%^&*()_+{}|:"<>?`-=[]\;',./"""
PASTE = """(field, text) => {
  const clipboardData = new DataTransfer();
  clipboardData.setData("text", text);
  field.dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
}"""


def checked(where, name):
    assert problems_of(where, f"first-{name}") == []
    return where


def pictured(page, name):
    if SCREENSHOTS:
        page.screenshot(path=f"{SCREENSHOTS}/first-{name}.png")


def shorten_the_retention(page, api):
    submit(open_form(row(page, "jobs", "nightly"), "Run now"), "Requested a run")
    wait_until(lambda: [it["verified"] for it in page.request.get(f"{api}/vms/web/backups").json()] == [True] * 2)
    refused(open_form(page, "Add a job", job="nightly", at="04:00"), "already exists")
    dialog = open_form(row(page, "jobs", "nightly"), "Edit", keep="1")
    click(dialog.locator("[type=submit]"))
    expect(dialog.get_by_role("alert")).to_contain_text("vms/web, taken")
    expect(dialog.locator("[type=submit]")).to_have_text("Save and delete")
    assert page.request.get(f"{api}/backup-jobs").json()[0]["settings"]["keep"] == 14
    click(dialog.locator("[type=submit]"))
    expect(dialog).to_be_hidden()
    settings = page.request.get(f"{api}/backup-jobs").json()[0]["settings"]
    assert (settings["keep"], settings["at"], settings["vms"]) == (1, "02:30", ["web"])


def enable_a_second_factor_with_a_double_click(page):
    page.locator("form[action$=totp] [name=password]").fill(PASSWORD)
    click(page.get_by_role("button", name="Set up a second factor"))
    page.locator("[name=code]").fill(pyotp.TOTP(page.locator("[name=secret]").input_value()).now())
    page.get_by_role("button", name="Confirm").dblclick(delay=20)
    expect(page.locator("#recovery-codes")).to_be_visible()


def test_an_empty_cluster_gets_a_vm_and_a_verified_backup(tmp_path):
    (image := tmp_path / "echo.raw").write_bytes(ECHO.ljust(1 << 20, b"\0"))
    (drive := tmp_path / "drive").mkdir()
    machine = roles(
        "store", "identity", "host", "backup", pool={"replicas": 1, "drive": [f"hdd:{drive}"]}, console={"iam": True}
    )
    with browser_cloud(tmp_path, machine) as cloud, cloud.page(ADMIN) as page:
        pictured(page, "overview")
        for path in ("vms", "networks", "") if SCREENSHOTS else ():
            page.goto(f"{cloud.url}/{path}")
            pictured(page, f"empty-{path}")
        click(page.get_by_role("link", name="Add an image"))
        page.wait_for_url("**/images")
        pictured(page, "no-images")
        checked(open_form(page, "Download from URL"), "download").press("Escape")
        submit(open_form(page, "Upload image", file=image), "Uploaded echo")
        dialog = open_form(row(page, "images", "echo"), "Create VM", name="web", network="lan", ssh_keys=f"{KEY}A ann")
        assert checked(dialog, "create").evaluate("it => it.scrollHeight <= it.clientHeight"), "it needs scrolling"
        click(dialog.get_by_text("Hardware", exact=True))
        click(dialog.locator("[name=screen]"))
        pictured(page, "create-hardware")
        submit(dialog, "Created web")
        operate_the_vm(page, f"{cloud.url}/vms/web")
        page.goto(f"{cloud.url}/hosts/control")
        submit(open_form(page.locator("tr").filter(has_text=str(drive)), "Drain"), "Draining")
        expect(page.locator("tr").filter(has_text=str(drive))).to_contain_text("drained")
        pictured(page, "host")

        page.goto(f"{cloud.url}/backups")
        expect(page.locator("main")).to_contain_text("has no backup destination")
        expect(page.locator("main")).not_to_contain_text("overdue")
        expect(page.locator("main [data-form]")).to_have_text(["Add destination", "Schedule snapshots"])
        pictured(page, "no-backups")
        refused(open_form(page, "Add destination", place=str(tmp_path)), "neither empty nor a backup destination")
        dialog = checked(open_form(page, "Add destination", place=str(tmp_path / "nas")), "destination")
        key = dialog.locator("[name=key]").input_value()
        submit(dialog, "Added the destination default")
        expect(page.locator("main")).to_contain_text("no copy outside the cluster is confirmed")
        submit(open_form(page, "Confirm key", key=key), "Confirmed the key of default")
        dialog = checked(open_form(page, "Add a job", job="nightly", at="02:30", vms=True), "job")
        expect(dialog.locator("#equivalent")).to_contain_text("--vm web")
        submit(dialog, "Created the backup job")
        submit(open_form(page, "Run now"), "Requested a run")
        expect(row(page, "backups", "web")).to_contain_text("recent")
        pictured(page, "backups")
        assert key not in page.content() + page.request.get(f"{cloud.url}/v1/backup-destinations").text()
        page.goto(f"{cloud.url}/vms/web/backups")
        expect(page.locator(".vm-backups tbody")).to_contain_text("✓ verified")
        assert page.request.get(f"{cloud.url}/v1/vms/web/backups").json()[0]["encrypted"]
        page.goto(f"{cloud.url}/backups")
        shorten_the_retention(page, f"{cloud.url}/v1")
        submit(open_form(page, "Schedule snapshots", job="daily", at="01:00"), "Created the snapshot job")
        submit(open_form(row(page, "snapshot-jobs", "daily"), "Run now"), "Requested a run")
        wait_until(lambda: page.request.get(f"{cloud.url}/v1/vms/web/snapshots").json(), "the job takes a snapshot")
        page.goto(f"{cloud.url}/account")
        enable_a_second_factor_with_a_double_click(page)
        assert cloud.script_errors == []

        (tmp_path / "saved.key").write_text(key)  # The copy that the form asked for is enough after a disaster.
        cloud.plasma("backup", "verify", tmp_path / "nas", "--of", "vms/web", "--key-file", tmp_path / "saved.key")


def operate_the_vm(page, url):
    page.goto(f"{url}/console")
    serial = page.locator(".serial .xterm-rows")
    expect(serial).to_contain_text(">")
    expect(page.locator(".screen")).to_have_attribute("data-state", "connected")
    page.wait_for_selector(".screen canvas[width='720']")
    page.get_by_label("Paste here to type").evaluate(PASTE, PASTED)
    expect(serial).to_contain_text(PASTED)
    pictured(page, "console")
    submit(open_form(page, "Reset"), "web is running")
    expect(serial).to_contain_text(f"{PASTED}>")

    page.goto(f"{url}/cloud-init")
    submit(open_form(page, "Add key", keys=f"{KEY}B <b>bob</b>"), "Saved the keys")
    expect(page.locator(".ssh-keys tbody th")).to_have_text(["ann", "<b>bob</b>"])
    submit(open_form(row(page, "cloud-init", "ann"), "Remove"), "Saved the keys")
    submit(open_form(page, "Set password", password="correct horse"), "Saved the password")
    expect(page.locator(".password")).to_have_text("set")
    expect(page.locator(".ssh-keys tbody th")).to_have_text(["<b>bob</b>"])
    submit(open_form(page, "Edit user data", user_data="packages: [nginx]"), "cloud-init will ignore")
    expect(page.locator("pre")).to_have_text("packages: [nginx]")
    checked(page.locator("#cloud-init"), "cloud-init")

    page.goto(f"{url}/hardware")
    submit(open_form(row(page, "nics", "nic0"), "Disconnect"), "Disconnected nic0")
    expect(row(page, "nics", "nic0")).to_contain_text("disconnected")
    pictured(page, "hardware")
    submit(open_form(page, "Make template", name="base"), "Created the image base")
    expect(row(page, "images", "base")).to_contain_text("1.0 MiB")
    pictured(page, "images")
