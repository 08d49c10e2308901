"""Buckets, drives, quotas, users and the layout of every page, on `plasma up --vms` with S3 and FlareDB."""

import asyncio
import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyotp
import pytest
from console_browser import PASSWORD
from form_steps import freeze, needs_axe, open_form, problems_of, refused, row, submit
from playwright.sync_api import Page, expect
from up_cluster import UpCluster

from plasmacloud.common.s3_protocol.accounts import S3Account, S3Path
from plasmacloud.common.s3_protocol.client import S3Client
from plasmacloud.console.web.navigation import SECTIONS
from plasmacloud.console.web.vm_tabs import TABS
from support.browser import click
from support.cloud import cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout, needs_axe]
UP_FLAGS = ("--s3", "--flaredb")
LONG = "a-very-long-name-for-a-machine-0123456789"[:40]


@pytest.fixture(scope="module")
def s3(cluster: UpCluster) -> Any:
    """Return a function that runs ``work(client)`` with an S3 client that does not pass the console."""
    key = json.loads(cluster.plasma.ok("s3", "user", "create", "checker", "--policy", "readwrite", "-o", "json"))
    account = S3Account(
        endpoint=cluster.facts["s3"][0], access_key=key["access_key_id"], secret_key=key["secret_access_key"]
    )

    async def with_client(work: Any) -> Any:
        async with S3Client(account) as client:
            return await work(client)

    def run(work: Any) -> Any:
        with ThreadPoolExecutor(1) as thread:  # The browser occupies this thread's event loop.
            return thread.submit(asyncio.run, with_client(work)).result()

    return run


@pytest.fixture(scope="module")
def shop(cluster: UpCluster) -> str:
    cluster.admin.ok("iam", "project", "create", "shop")
    cluster.add_user("bob", "admin", "shop")
    return "shop"


def keys_in(s3: Any, bucket: str) -> list[str]:
    listing = s3(lambda client: client.ask("GET", S3Path(bucket), b"", None, **{"list-type": "2"}))
    return re.findall(r"<Key>([^<]*)", listing.decode())


def test_a_projects_admin_manages_buckets_folders_and_objects(cluster: UpCluster, shop: str, s3: Any) -> None:
    def projects() -> dict[str, str]:
        return {each["name"]: each["project"] for each in cluster.plasma.json("s3", "bucket", "list")}

    with cluster.page("bob", "/objects") as page:
        refused(open_form(page, "Create bucket", name="Photos"), "must be lower-case letters")
        submit(open_form(page, "Create bucket", name="photos"), "Created the bucket photos")
        refused(open_form(page, "Create bucket", name="photos"), "already exists")
        assert projects()["photos"] == shop
        s3(
            lambda client: asyncio.gather(
                *(client.ask("PUT", S3Path("photos", key), b"x") for key in ("a", "m/1", "z"))
            )
        )
        page.get_by_role("link", name="photos").click()
        submit(open_form(page, "New folder", name="x y"), "Created the folder x y")
        refused(open_form(page, "New folder", name="m"), "already exists")
        expect(page.locator(".buckets tbody th")).to_have_text(["m/", "x y/", "a", "z"])
        assert keys_in(s3, "photos") == ["a", "m/1", "x y/", "z"]
        freeze(page)
        assert problems_of(page, "objects-folder") == []
        page.get_by_role("searchbox").fill("z")
        expect(page.locator(".buckets tbody th")).to_have_text(["z"])
        page.get_by_role("searchbox").fill("")

        refused(open_form(page, "Delete m/"), "the folder is not empty")
        for name in ("x y/", "a", "z"):
            submit(open_form(page, f"Delete {name}"), f"Deleted {name}")
        assert keys_in(s3, "photos") == ["m/1"]
        page.get_by_role("link", name="All buckets").click()
        refused(open_form(page, "Delete photos"), "photos still has objects")
        s3(lambda client: client.ask("DELETE", S3Path("photos", "m/1")))
        submit(open_form(page, "Delete photos"), "Deleted photos")
        assert "photos" not in projects()
    assert cluster.script_errors == []


def test_the_projects_page_shows_the_bytes_in_a_new_bucket(
    cluster: UpCluster, shop: str, s3: Any, admin_page: Page
) -> None:
    page = admin_page
    page.goto(f"{cluster.url}/objects")
    submit(open_form(page, "Create bucket", project=shop, name="invoices"), "Created the bucket invoices")
    expect(page.get_by_role("link", name="invoices")).to_be_visible()
    s3(lambda client: client.ask("PUT", S3Path("invoices", "first"), bytes(3 << 20)))
    cluster.wait_until(lambda: cluster.admin.json("quota", "show", shop)["usage"]["bucket_bytes"], "it is counted")
    page.goto(f"{cluster.url}/projects")
    submit(open_form(row(page, "quotas", shop), "Set quota", buckets="1GiB", backups="2GiB"), "Saved the quota")
    expect(row(page, "quotas", shop)).to_contain_text(re.compile(r"3 MiB of 1.0 GiB\s*0 B of 2.0 GiB"))


def test_the_users_page_shows_a_second_factor_and_a_password_change_is_confirmed(
    cluster: UpCluster, admin_page: Page
) -> None:
    cluster.add_user("tess", "viewer", "default")
    with cluster.page("tess", "/account") as page:
        page.locator("form[action$=totp] [name=password]").fill(PASSWORD)
        click(page.get_by_role("button", name="Set up a second factor"))
        page.locator("[name=code]").fill(pyotp.TOTP(page.locator("[name=secret]").input_value()).now())
        click(page.get_by_role("button", name="Confirm"))
        expect(page.locator("#recovery-codes")).to_be_visible()
        page.goto(f"{cluster.url}/account")
        for name, text in (("password", PASSWORD), ("new", PASSWORD[::-1]), ("again", PASSWORD[::-1])):
            page.locator(f"form[action$=password] [name={name}]").fill(text)
        click(page.get_by_role("button", name="Change"))
        expect(page.locator("#notice")).to_contain_text("Your password was changed")
    admin_page.goto(f"{cluster.url}/identity")
    expect(admin_page.locator("[data-name=tess]")).to_have_text("✓ yes")
    expect(admin_page.locator("[data-name=ann]")).to_have_text("no")


def test_a_revoked_wall_display_says_why_it_has_stopped(cluster: UpCluster) -> None:
    token = cluster.admin.json("token", "create")
    with cluster.page() as page:
        page.goto(f"{cluster.url}/wall#{token['token']}")
        expect(page.locator("#verdict")).to_be_visible()
        cluster.admin.ok("token", "delete", token["id"])
        expect(page.locator("#notice")).to_contain_text("The link of this wall display no longer works")


def test_the_storage_page_lists_each_drive_with_its_real_size(cluster: UpCluster, admin_page: Page) -> None:
    admin_page.goto(f"{cluster.url}/storage")
    expect(admin_page.locator("#drives tbody th")).to_have_text(["h1", "h2", "h3"])
    number, unit = re.findall(r"of ([\d.]+)\s(\w+)", row(admin_page, "drives", "h1").inner_text())[0]
    total_bytes = shutil.disk_usage(cluster.up.data / "h1" / "pool").total
    assert float(number) * 1024 ** ("KMGT".index(unit[0]) + 1) == pytest.approx(total_bytes, rel=0.01)


def test_undrain_brings_a_vm_back(cluster: UpCluster, admin_page: Page) -> None:
    page = admin_page
    cluster.plasma.ok("vm", "create", "blank", "homing", "--disk", "4MiB")
    (home,) = cluster.qemus("homing")
    cluster.plasma.ok("host", "drain", home, "--keep-disks")
    cluster.wait_until(lambda: home not in cluster.qemus("homing"), "its QEMU has left")
    page.goto(f"{cluster.url}/hosts/{home}")
    submit(open_form(page, "Undrain", bring_back=True), "Migrations back were requested for homing")
    cluster.wait_until(lambda: [*cluster.qemus("homing")] == [home], "its QEMU is back")

    page.goto(f"{cluster.url}/vms/homing")
    expect(page.locator("#state")).to_contain_text(f"running on {home}")
    cluster.plasma.ok("vm", "stop", "homing", "--force")


def test_a_metric_is_shown_with_all_its_digits(cluster: UpCluster, admin_page: Page) -> None:
    admin_page.goto(f"{cluster.url}/series")
    admin_page.get_by_label("PromQL query").fill("vector(1000060)")
    admin_page.keyboard.press("Enter")
    expect(admin_page.locator(".query .u-series").last).to_contain_text("1,000,060")


@pytest.fixture(scope="module")
def long_names(cluster: UpCluster, shop: str) -> None:
    cluster.plasma.ok(
        "vm", "create", "ticker", f"{LONG}@{shop}", "--network", "lan", "--tag", "production", "--tag", "eu"
    )
    cluster.plasma.ok("vm", "create", "ticker", "gone", "--stopped")
    cluster.plasma.ok("vm", "delete", "gone", "--yes")


@pytest.mark.parametrize(
    "path", [*(each.path for each in SECTIONS), "/hosts/h1", "/account", *(f"/vms/{LONG}@shop/{tab}" for tab in TABS)]
)
def test_every_page_fits_and_shows_its_last_column(
    cluster: UpCluster, long_names: None, admin_page: Page, path: str
) -> None:
    admin_page.goto(cluster.url + path)
    expect(admin_page.locator("main")).not_to_contain_text(re.compile("…$|Loading"))
    if path != "/account":
        freeze(admin_page)
    assert problems_of(admin_page, "up" + path.replace(f"{LONG}@shop/", "").replace("/", "-")) == []
    scrolling = "all => all.filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.ariaLabel)"
    assert admin_page.locator(".wide").evaluate_all(scrolling) == [], "these tables are cut off at 1280 px"
