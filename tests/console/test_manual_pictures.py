"""The pages that the manual shows, with example data. With ``PLASMA_SCREENSHOTS``, they are saved under its names."""

import math
import random
from urllib.parse import urlsplit

import msgspec
import pytest
from form_steps import SCREENSHOTS, freeze, open_form
from msgspec.structs import replace
from playwright.sync_api import Route, expect
from project_scenes import seen_by
from stories import GIB, Story

from plasmacloud.console.server.form_routes import FormQuestion, Plan
from plasmacloud.console.server.viewers.charts import Charts, usage_charts
from plasmacloud.console.web.assets import ASSETS, asset_url
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.forms.model import Entry
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.page_context import PageContext, TimedEvent, Usage
from plasmacloud.console.web.pages import draw
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.vmc.host.usage.samples import Point, Waits
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.storage_records import DiskServer
from plasmacloud.vmc.service.slowness.diagnosis import diagnose
from plasmacloud.vmc.service.slowness.evidence import Evidence
from plasmacloud.vmc.service.slowness.rates import VmUsage
from support.browser import chromium, needs_chromium, new_page

pytestmark = [pytest.mark.release("scenarios"), needs_chromium]
START_S = 1_800_000_000
KINDS = {"web": 16, "k8s": 10, "test": 8, "db": 5, "build": 4, "api": 3, "git": 2, "mail": 2}


def fail_over(story: Story, host: str) -> None:
    story.pass_time(3 * 3600)
    story.cluster.lose(host)
    for _ in range(8):
        story.cluster.decide()
        story.pass_time(0.3)
        story.cluster.work()
    story.cluster.settle()
    story.pass_time(130)


def fleet() -> PageContext:
    """Return fifty VMs on five hosts, of which one has died."""
    story, choose = Story(0), random.Random(1).choice
    cluster = story.cluster
    cluster.now_s = START_S
    for host in (f"h{number}" for number in range(1, 6)):
        cluster.boot(host, memory_mib=64 * GIB)
        record = story.snapshot().inventory.hosts[host].record
        cluster.put(records.HOSTS + host, replace(record, accelerator="kvm", cpus=16))
    for name in (f"{kind}-{number + 1:02}" for kind, count in KINDS.items() for number in range(count)):
        size = {"memory_mib": choose([2, 2, 2, 4, 4, 8]) * GIB, "cpus": choose([1, 2, 2, 4]), "disk_bytes": 40 << 30}
        is_test = name.startswith("test")
        cluster.launch(name, running=not is_test, tags=("prod",) * (not is_test), **size)
        cluster.put(records.VMS + name, replace(cluster.vm(name).spec, image="debian"))
        cluster.settle()
    pool = story.snapshot().inventory.pools["default"]
    cluster.put(records.POOLS + "default", replace(pool, images=("debian", "ubuntu")))
    story.serve_disks("s1", "s2")
    for server, host in (("s1", "h1"), ("s2", "h2")):
        space = {"free_bytes": 3 << 40, "total_bytes": 4 << 40}
        cluster.put(
            f"{records.SERVERS}default/{server}",
            DiskServer(name=server, pool="default", address="", host=host, **space),
        )
    moved = [name for name, place in cluster.where().items() if place == "running h5"]
    fail_over(story, "h5")
    at_ns = int((cluster.now_s - 130) * 1e9)
    events = tuple(
        TimedEvent(at_ns=at_ns, kind="vm", name=it, what=f"runs on {cluster.owner(it).host}") for it in moved
    )
    vms = [vm for vm in story.snapshot().inventory.vms.values() if vm.spec and vm.owner]
    busy = {(vm.owner.host, vm.spec.uuid): vm.spec.cpus * choose(range(2, 60)) / 100 for vm in vms}
    return seen_by(story, "root", events=events, usage=Usage(busy))


def graphs(now_s: float) -> Charts:
    noise = random.Random(1).random
    waves = ((now_s - 3600 + at, 1.2 + math.sin(at / 500) / 2 + noise() / 4) for at in range(0, 3600, 20))
    points = [Point(at_s, it / 2, (it + 9) * 2**27, it * 2e6, it * it * 3e6, it * 4e5, it * 9e5) for at_s, it in waves]
    return Charts(from_s=now_s - 3600, to_s=now_s, charts=usage_charts(points, None, None), has_history=True)


def serve(route: Route, scene: PageContext) -> None:
    """Answer a request of the browser in place of the console's server."""
    path = urlsplit(route.request.url).path
    if path.startswith("/assets/"):
        kind, body = ASSETS[path.removeprefix(asset_url(""))]
    elif path.startswith("/graphs/"):
        kind, body = "application/json", msgspec.json.encode(graphs(scene.overview.now_ns / 1e9))
    elif path.endswith("/why-slow"):
        usage = VmUsage(seconds=30, waits=Waits(cpu=0.01, disk=0.2, memory=0.0, network=0.0))
        answer = diagnose(Evidence(vm=path.split("/")[-2], usage=usage, backend="Ceph"), UNRESTRICTED)
        kind, body = "application/json", msgspec.json.encode(answer)
    elif path.startswith("/forms/"):
        asked = msgspec.json.decode(route.request.post_data or "", type=FormQuestion)
        form = FORMS[asked.command]
        plan = Plan(dialog=render_dialog(form, scene, asked.values), command=Entry(form, scene, asked.values).command())
        kind, body = "application/json", msgspec.json.encode(plan, enc_hook=lambda markup: "".join(markup))
    elif (page := draw(path, scene)) is not None:
        kind, body = "text/html", document(page, scene).encode()
    else:
        kind, body = "text/event-stream", b""
    route.fulfill(content_type=kind, body=body)


def test_the_manuals_pages_fit_a_desktop() -> None:
    story = Story()
    story.cluster.now_s = START_S
    story.run(web=1)
    story.serve_disks("s1", "s2")
    fail_over(story, "h1")
    small, large = seen_by(story, "root"), fleet()
    pictures = {
        "overview": (large, "/", 880),
        "vms": (large, "/vms", 700),
        "create-vm": (large, "/vms", 800),
        "vm": (large, "/vms/db-01", 800),
        "host": (large, "/hosts/h1", 800),
        "failover": (small, f"/incidents/{small.overview.incidents[0].id}", 345),
    }
    with chromium() as browser, new_page(browser) as page:
        for name, (scene, path, height) in pictures.items():
            page.route("**/*", lambda route, _request, scene=scene: serve(route, scene))
            page.set_viewport_size({"width": 1280, "height": height})
            page.goto(f"http://127.0.0.1{path}")
            freeze(page)
            expect(page.locator(".chart")).to_have_count(4 * (name in ("vm", "host")))
            if name == "create-vm":
                dialog = open_form(page, "Create VM", name="web-17", memory="4GiB")
                expect(dialog.locator("#equivalent")).to_contain_text("--memory 4GiB")
            if SCREENSHOTS:
                page.screenshot(path=f"{SCREENSHOTS}/console-{name}.png")
            assert page.locator(".wide").evaluate_all("all => all.every((it) => it.scrollWidth <= it.clientWidth + 1)")
