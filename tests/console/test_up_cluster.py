"""What the pages say, compared with QEMU and the pool, on one shared cluster of `plasma up --vms`.

Each test uses names of its own, and leaves all machines running and no guest.
"""

import pytest
from form_steps import open_form, submit
from playwright.sync_api import Page, expect
from up_cluster import UpCluster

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
