"""An operator's daily work in a real browser, on a real cluster.

The content of these pages varies from run to run, so `test_pages_in_browser.py` checks their layout on fixed data.
"""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import viewer_steps
from browser_cloud import BrowserCloud, browser_cloud
from console_browser import ADMIN, PASSWORD
from form_steps import find, freeze, needs_axe, open_form, problems_of, refused, row, submit
from playwright.sync_api import Page, expect
from vi_step import edit_in_vi, expect_line, run, wait_for_shell

from plasmacloud.console.web.navigation import SECTIONS
from plasmacloud.guests.linux import ensure_image, recipes
from support.browser import click
from support.cloud import cloud_timeout
from support.wait import wait_until

pytestmark = [pytest.mark.extended, cloud_timeout, needs_axe]
before_a_release = pytest.mark.release("scenarios")
HOSTILE = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def cloud(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrowserCloud]:
    with browser_cloud(tmp_path_factory.mktemp("cloud")) as running:
        yield running


@pytest.fixture(scope="module")
def signed_in(cloud: BrowserCloud) -> Iterator[Page]:
    with cloud.page(ADMIN) as page:
        yield page


@pytest.fixture
def page(cloud: BrowserCloud, signed_in: Page) -> Iterator[Page]:
    cloud.sign_in_again(signed_in, ADMIN)
    signed_in.goto(cloud.url)
    yield signed_in
    errors, cloud.script_errors[:] = list(cloud.script_errors), []
    assert errors == []


def go(page: Page, section: str) -> None:
    page.get_by_role("navigation", name="Pages", exact=True).get_by_role("link", name=section, exact=True).click()
    expect(page.locator("header nav [aria-current]")).to_have_text(section)
    page.wait_for_load_state()


def open_tab(page: Page, name: str) -> None:
    click(page.locator(".tabs").get_by_role("link", name=name))
    expect(page.locator(".tabs [aria-current]")).to_have_text(name)
    page.wait_for_load_state()


def shown(cloud: BrowserCloud, *argv: str) -> Any:
    return json.loads(cloud.plasma(*argv, "-o", "json"))


@pytest.fixture(scope="module")
def web(cloud: BrowserCloud, signed_in: Page) -> str:
    """Upload a Linux image and create a VM from it, in the browser. Return the VM's name once it has booted."""
    page, image = signed_in, Path(ensure_image(recipe=recipes.NETWORK_GUEST))
    page.goto(cloud.url + "/images")
    submit(open_form(page, "Upload image", file=image, name="busybox"), "Uploaded busybox")
    settings = {"name": "web", "memory": "128MiB", "network": "lan"}
    dialog = open_form(row(page, "images", "busybox"), "Create VM", **settings)
    click(dialog.get_by_text("Hardware", exact=True))
    click(dialog.locator("[name=screen]"))
    command = "plasma vm create busybox web --cpus 1 --memory 128MiB --network lan --screen"
    expect(dialog.locator("#equivalent")).to_have_text(command)
    assert problems_of(dialog, "create-vm") == []
    click(dialog.get_by_text("Disks and CDs"))
    expect(dialog.locator("[type=submit]")).to_be_in_viewport(ratio=1)
    submit(dialog, "Created web")
    open_tab(page, "Console")
    wait_for_shell(page)
    page.goto("about:blank")  # An open terminal and screen would keep using the CPU.
    viewer_steps.add_users(cloud, "web")
    return "web"


@pytest.fixture(scope="module")
def idle(cloud: BrowserCloud) -> str:
    cloud.plasma("vm", "create", "ticker", "idle", "--stopped", "--tag", "spare")
    return "idle"


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(viewer_steps.viewers_share_a_vm_and_follow_it, marks=before_a_release),
        viewer_steps.consoles_need_the_operator_role,
        viewer_steps.buckets_follow_the_users_rights,
        pytest.param(viewer_steps.graphs_show_usage_to_the_project_only, marks=before_a_release),
    ],
)
def test_terminals_buckets_and_graphs_work_for_each_role(
    cloud: BrowserCloud, web: str, step: Callable[[BrowserCloud, str], None]
) -> None:
    step(cloud, web)
    assert cloud.script_errors == []


def test_the_query_box_draws_and_lists_alerts(cloud: BrowserCloud, web: str) -> None:
    viewer_steps.query_box_draws_and_lists_alerts(cloud)


def test_creating_a_vm_never_overwrites_one(cloud: BrowserCloud, idle: str, page: Page) -> None:
    go(page, "VMs")
    refused(open_form(page, "Create VM", image="ticker", name=idle, memory="256MiB"), "exists")
    assert shown(cloud, "vm", "show", idle)["memory_mib"] == 64


def test_a_vm_is_created_protected_backed_up_deleted_and_restored(cloud: BrowserCloud, page: Page) -> None:
    go(page, "VMs")
    submit(open_form(page, "Create VM", image="ticker", name="clock"), "Created clock")
    expect(page.locator("#state")).to_contain_text("running")
    host = cloud.host_of("clock")
    submit(open_form(page, "Migrate"), "clock is running")
    assert cloud.host_of("clock") != host
    submit(open_form(page, "Stop", force=True), "clock is stopped")

    dialog = open_form(page, "Edit", cpus="2")
    expect(dialog.locator("#equivalent")).to_have_text("plasma vm set clock --cpus 2")
    submit(dialog, "Saved clock")
    submit(open_form(page, "Turn on", notes=HOSTILE), "Saved clock")
    expect(page.locator(".notes")).to_have_text(HOSTILE)
    expect(page.get_by_role("button", name="Delete", exact=True)).to_be_disabled()
    find(page, "delete vm clock")
    page.locator("dialog[open] #retype").fill("clock")
    refused(page.get_by_role("dialog"), "clock has deletion protection")

    open_tab(page, "Hardware")
    submit(open_form(page, "Add disk", size="2MiB", name="data"), "Added a disk")
    submit(open_form(row(page, "disks", "data"), "Grow", size="4MiB"), "Grew data")
    expect(row(page, "disks", "data")).to_contain_text("4.0 MiB")
    open_tab(page, "Backups")
    submit(open_form(page, "Back up"), "Backed up clock")
    expect(page.get_by_role("button", name="In place")).to_be_disabled()
    submit(open_form(page.locator(".vm-backups tbody tr"), "Hold", reason="audit"), "Holding the backup")
    expect(page.locator(".vm-backups tbody tr")).to_contain_text("operator (audit)")
    submit(open_form(page.locator(".vm-backups tbody tr"), "Release", force=True), "Released the backup")
    expect(page.locator(".vm-backups tbody tr")).not_to_contain_text("operator (audit)")
    submit(open_form(page, "Edit", deletion_protection=False), "Saved clock")
    dialog = open_form(page.locator(".vm-backups tbody tr"), "In place")
    expect(dialog.locator("#preview")).to_contain_text("replaces these disks of clock: root")
    expect(dialog.locator("#retype:invalid")).to_be_visible()
    assert problems_of(dialog, "restore-in-place") == []
    dialog.locator("#retype").fill("clock")
    submit(dialog, "Restored the backup")

    find(page, "delete vm clock")
    dialog = page.get_by_role("dialog")
    dialog.locator("#retype").fill("web")
    click(dialog.locator("[type=submit]"))
    expect(dialog.locator("#retype:invalid")).to_be_visible()
    assert problems_of(dialog, "delete-vm") == []
    assert shown(cloud, "vm", "show", "clock")["cpus"] == 2
    dialog.locator("#retype").fill("clock")
    submit(dialog, "Deleted clock")
    expect(page.locator("#vms").get_by_role("link", name="clock", exact=True)).to_have_count(0)

    go(page, "Backups")
    dialog = open_form(page, "Restore a deleted VM", vm="clock")
    page.keyboard.press("Tab")
    expect(dialog.locator("[name=backup] option")).to_have_text([re.compile(r"\d")])
    submit(dialog, "Restored the backup")
    go(page, "VMs")
    click(page.locator("#vms").get_by_role("link", name="clock", exact=True))
    expect(page.locator("#facts")).to_contain_text("2 vCPUs")
    expect(page.locator(".notes")).to_have_text(HOSTILE)

    def tasks() -> set[tuple[str, str, str]]:
        return {(it["kind"], it["user"], it["via"]) for it in shown(cloud, "task", "history", "clock")}

    expected = {(kind, ADMIN, "console") for kind in ("create", "migrate", "stop", "backup", "delete", "restore")}
    wait_until(lambda: tasks() >= expected, "the controller has recorded all tasks", explain=tasks)


def test_an_administrator_sets_up_a_project_for_a_team(cloud: BrowserCloud, idle: str, page: Page) -> None:
    go(page, "Users")
    submit(open_form(page, "Create user", name="bob", password=PASSWORD), "Created the user bob")
    go(page, "Projects")
    submit(open_form(page, "Create project", name="shop"), "Created the project shop")
    submit(open_form(row(page, "quotas", "shop"), "Set quota", vms="1"), "Saved the quota of shop")
    submit(open_form(page, "Grant role", subject="bob", role="admin", scope="shop"), "Granted the role admin to bob")

    with cloud.page("bob", "/networks") as bobs:
        submit(open_form(bobs, "Create network", name="back", subnet="10.9.0.0/24"), "Created the network back@shop")
        submit(open_form(bobs, "Create security group", name="front", allow="tcp/22"), "Created the security group")
        submit(open_form(row(bobs, "described", "front@shop"), "Edit", allow="tcp/22\ntcp/443"), "Saved")
        expect(row(bobs, "described", "front@shop")).to_contain_text("tcp/22, tcp/443")
        refused(open_form(bobs, "Create security group", name="front"), "already exists")

        go(bobs, "VMs")
        submit(open_form(bobs, "Create VM", image="ticker", name="till", stopped=True), "Created till@shop")
        go(bobs, "VMs")
        refused(open_form(bobs, "Create VM", image="ticker", name="more"), "would exceed its quota")
        expect(bobs.locator("#vms tbody th")).to_have_text(["till@shop"])
        for path, status in ((f"/vms/{idle}", 404), ("/hosts", 403), ("/identity", 403)):
            assert bobs.request.get(cloud.url + path).status == status
            assert bobs.request.get(f"{cloud.url}/live?page={path}").text().startswith("event: gone")

        go(bobs, "API tokens")
        click(open_form(bobs, "Create token", description="deploy").locator("[type=submit]"))
        bearer = {"Authorization": f"Bearer {bobs.locator('#secret').input_value()}"}
        with bobs.expect_request_finished(lambda request: request.url.endswith("/forms/plan")):
            bobs.locator("#secret").dispatch_event("input")  # A command preview that arrives after the token.
        cloud.wait_until(lambda: page.request.get(cloud.url + "/v1/vms", headers=bearer).ok, "the token is accepted")
        assert [vm["name"] for vm in page.request.get(cloud.url + "/v1/vms", headers=bearer).json()] == ["till@shop"]

        bobs.goto(cloud.url + "/vms/till@shop")
        expect(bobs.get_by_role("button", name="Delete", exact=True)).to_be_visible()
        submit(open_form(page, "Grant role", subject="bob", role="viewer", scope="shop"), "Granted the role viewer")
        expect(bobs.locator("main [data-form]")).to_have_count(0)
        bobs.locator("#search").fill("start till")
        expect(bobs.locator("#no-results")).to_have_text("Nothing matches.")
        started = bobs.request.post(cloud.url + "/v1/vms/till@shop/start", headers={"Origin": cloud.url})
        assert "vm.start needs operator" in started.text()

    go(page, "VMs")
    expect(open_form(page, "Create VM", project="shop").locator("[name=network]")).to_have_value("back")
    page.keyboard.press("Escape")
    page.locator("#project").select_option("shop")
    expect(page.locator("#vms tbody th")).to_have_text(["till@shop"])
    page.wait_for_load_state()  # The table appears before the script that handles the project switcher.
    page.locator("#project").select_option("")
    expect(row(page, "vms", idle)).to_be_visible()
    page.wait_for_load_state()
    page.get_by_role("searchbox").fill("spare")
    page.keyboard.press("Enter")
    expect(page.locator("#vms tbody th")).to_have_text([idle])


def test_a_vm_is_edited_in_vi_snapshotted_and_returns_after_its_host_dies(
    cloud: BrowserCloud, web: str, page: Page
) -> None:
    go(page, "VMs")
    expect(row(page, "vms", web).locator(".gauge")).to_contain_text("%")
    page.goto(f"{cloud.url}/vms/{web}")
    expect(page.locator(".chart h3")).to_contain_text(["CPU", "Memory", "Disk", "Network"])
    page.goto(f"{cloud.url}/vms/{web}/console")
    viewer_steps.expect_picture(page, cloud.host_of(web))
    edit_in_vi(page)
    open_tab(page, "Snapshots")
    submit(open_form(page, "Take snapshot", name="edited", description=HOSTILE), "Took the snapshot edited")
    expect(row(page, "snapshots", "edited")).to_contain_text(HOSTILE)
    assert [each["name"] for each in shown(cloud, "vm", "snapshot", "list", "web")] == ["edited"]

    open_tab(page, "Console")
    wait_for_shell(page)
    run(page, r"PS1='before> '; printf '\033[2J\033[H'")  # The terminal keeps its text, so remove the old prompts.
    expect_line(page, "before>")
    expect(page.locator(".serial .xterm-rows")).not_to_contain_text("#")
    host = cloud.host_of("web")
    page.evaluate("window.sameDocument = true")
    cloud.power_off(host)
    expect(page.locator("#state")).to_have_text(re.compile(rf"running on (?!{host}$)"))
    wait_for_shell(page)
    run(page, "echo back $((6 * 7))")
    expect_line(page, "back 42")
    assert page.evaluate("window.sameDocument")
    open_tab(page, "History")
    expect(page.locator("#moves")).to_contain_text(f"{host} → ")
    go(page, "Overview")
    expect(page.locator("#incidents")).to_contain_text(re.compile(rf"{host} died\s*(\d) of \1"))
    click(page.locator("#incidents a").first)
    expect(page.locator("#race")).to_contain_text("web")
    cloud.servers[host].start()
    cloud.wait_until(lambda: not cloud.servers[host].problems(), "the host is back")


def test_a_host_is_drained(cloud: BrowserCloud, page: Page) -> None:
    host = min(shown(cloud, "host", "list"), key=lambda each: (each["state"] != "ready", len(each["vms"])))["name"]
    go(page, "Hosts")
    submit(open_form(row(page, "table", host), "Drain", reason=HOSTILE, keep_disks=True), f"Draining {host}")
    expect(row(page, "table", host)).to_contain_text(HOSTILE)
    submit(open_form(row(page, "table", host), "Undrain"), f"{host} accepts VMs again")


@before_a_release
@pytest.mark.parametrize(
    "path", ["/vms/web", "/vms/web/console", "/hosts/h1", "/account", *(each.path for each in SECTIONS)]
)
def test_every_page_is_accessible_and_fits_the_screen(cloud: BrowserCloud, web: str, page: Page, path: str) -> None:
    # On a busy computer the guest is slow, and the causes would push the graphs down.
    calm = {"says": "web has not waited.", "seconds": 30, "causes": [], "waits": []}
    page.route(re.compile("/why-slow"), lambda route: route.fulfill(json=calm))
    page.goto(cloud.url + path)
    if path == "/vms/web/console":
        wait_for_shell(page)
    elif path == "/vms/web":
        expect(page.locator(".chart").nth(3)).to_be_in_viewport(ratio=0.99)
    freeze(page)
    assert problems_of(page, path.strip("/").replace("/", "-") or "overview") == []
