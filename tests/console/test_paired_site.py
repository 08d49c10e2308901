"""The page of the second site, on two real clusters that are paired."""

import contextlib

import pytest
from browser_cloud import browser_cloud
from console_browser import ADMIN
from form_steps import freeze, needs_axe, problems_of, row
from playwright.sync_api import expect

from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud, cloud_timeout

pytestmark = [pytest.mark.release("scenarios"), cloud_timeout, needs_axe]


def test_the_page_follows_the_standby_at_the_other_site(tmp_path):
    machine = roles("store", "host", "api", pool={"replicas": 1})
    with contextlib.ExitStack() as stack:
        second = stack.enter_context(Cloud(tmp_path / "b", {"far": machine}, tls=False))
        second.start()  # It needs an event loop, and so must come before the browser.
        first = stack.enter_context(browser_cloud(tmp_path / "a", machine | roles("identity", console={"iam": True})))
        second.on("far").ok("site", "pair", first.plasma("site", "token").strip())
        first.plasma("vm", "create", "ticker", "db", "--tag", "prod")
        first.plasma("site", "replicate", "--tag", "prod")
        with first.page(ADMIN, "/site") as page:
            expect(row(page, "replicated", "db").locator("td")).to_contain_text(["vm", "primary", "standby", "", "✓"])
            assert list((tmp_path / "b" / "far").glob("pool/disks/db-*.raw")), "the other site has the disk"
            second.power_off("far")
            expect(page.locator("main")).to_contain_text("!")
            expect(row(page, "replicated", "db")).not_to_contain_text("✓")
            freeze(page)
            assert problems_of(page, "site-paired") == []
        assert first.script_errors == []
