"""A replicated VM, from the controller's decision to the verdict and the page of the second site."""

import asyncio
from unittest import mock

import pytest
from msgspec.structs import replace
from project_scenes import DIRECTORY, seen_by
from stories import Story

from plasmacloud.backup import inventory as backup_inventory
from plasmacloud.base.errors import PlasmaError
from plasmacloud.console.server import site_polling
from plasmacloud.console.server.audience import Audience
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.operations.api import site_routes, site_services
from plasmacloud.vmc.model.records import VMS, Phase
from plasmacloud.vmc.model.site_roles import AWAITS_PEER
from plasmacloud.vmc.sites.operations import SiteView, first_link
from plasmacloud.vmc.sites.records import Replicated
from support.permissions import denied
from support.wait import wait_until_async


@pytest.fixture
def story():
    story = Story(2)
    story.run(vault=1)
    inventory = story.snapshot().inventory
    story.cluster.put(VMS + "vault", replace(inventory.vms["vault"].spec, site=first_link(inventory, 1)))
    return story


def page(story, **fields):
    scene = visible_context(seen_by(story, "root", **fields), Actor.of("root", lambda: DIRECTORY), DIRECTORY)
    return document(draw("/site", scene), scene).partition("<main")[2]


def test_a_failover_does_not_wait_for_the_other_site(story):
    story.cluster.lose(lost := story.cluster.owner("vault").host)
    story.cluster.settle(after_s=1)
    assert story.cluster.owner("vault").phase is Phase.RUNNING
    assert story.cluster.owner("vault").host != lost


def test_after_a_cold_start_the_vm_waits_and_the_page_says_why(story):
    for host in ("h1", "h2"):
        story.cluster.boot(host, memory_mib=4096)
    story.cluster.settle(after_s=60)
    assert story.cluster.owner("vault").reason == AWAITS_PEER
    assert "plasma site resume vault" in page(story)


def test_neither_the_page_nor_the_api_names_a_vm_that_a_policy_hides(story, monkeypatch):
    now = story.snapshot()
    monkeypatch.setattr(
        site_routes.operations, "read_view", mock.AsyncMock(return_value=SiteView(now.inventory, now.site, 1))
    )
    monkeypatch.setattr(site_routes, "read_services", mock.AsyncMock(return_value=()))
    monkeypatch.setattr(site_routes, "actor_of", lambda _: Actor.of("root", lambda: DIRECTORY))

    def answers():
        return page(story), repr(asyncio.run(site_routes.SiteRoutes.get_site.fn(None, None, None, mock.Mock())))

    assert all("vault" in answer for answer in answers())
    with denied("vm.read vault@*"):
        assert not any("vault" in answer for answer in answers())


@pytest.mark.parametrize(("kind", "action"), [("bucket", "s3.read"), ("metrics", "metrics.read")])
def test_the_page_names_buckets_and_tenants_only_to_their_readers(story, kind, action):
    services = (Replicated(kind=kind, name="payroll", role="primary"),)
    assert "payroll" in page(story, replicated_services=services)
    with denied(f"{action} *"):
        assert "payroll" not in page(story, replicated_services=services)


def test_only_an_administrator_sees_what_a_takeover_would_lack(story):
    services = (Replicated(kind="bucket", name="payroll", role="primary", lacks=("the key of ann",)),)
    assert "the key of ann" in page(story, replicated_services=services)
    with denied("cluster.admin *"):
        shown = page(story, replicated_services=services)
    assert ("payroll" in shown, "the key of ann" in shown) == (True, False)


def test_the_open_page_of_an_unpaired_cluster_lists_buckets_and_metrics_while_they_can_be_read(monkeypatch):
    items = [Replicated(kind=kind, name=f"my-{kind}", role="primary", lag_s=7.0) for kind in ("bucket", "metrics")]
    monkeypatch.setattr(site_polling, "read_services", read := mock.AsyncMock(return_value=tuple(items)))
    monkeypatch.setattr(site_polling, "_INTERVAL_S", 0.2)
    story = Story(1)
    live = LivePages(mock.Mock(current=story.snapshot, view=story.cluster.store.view))
    live.wants_services.clear = lambda: None  # The page stays open, however slowly this test polls it.

    def shows(*texts):
        return all(text in str(live.page(Audience((), False, "", UNRESTRICTED, None), "/site").parts) for text in texts)

    async def watch():
        polling = asyncio.create_task(site_polling.poll_services(None, live, None))
        await wait_until_async(lambda: shows("my-bucket", "my-metrics", "the last 7.0s"))
        read.side_effect = PlasmaError("no quorum")
        await wait_until_async(lambda: shows("has not been read") and not shows("7.0s"))
        assert polling.cancel()

    asyncio.run(watch())


def test_a_separate_metadata_store_that_hangs_is_one_problem_in_the_status(monkeypatch):
    async def hang(_store):
        yield await asyncio.Event().wait()

    monkeypatch.setattr(backup_inventory, "object_metadata", mock.MagicMock())
    monkeypatch.setattr(site_services, "_buckets", hang)
    monkeypatch.setattr(site_services, "_METADATA_STORE_S", 0.01)
    (item,) = asyncio.run(site_services.read_services(mock.AsyncMock(**{"get.return_value": ()})))
    assert "metadata store" in item.problem
