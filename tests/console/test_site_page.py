"""A replicated VM, from the controller's decision to the verdict and the page of the second site."""

import asyncio
from unittest import mock

import pytest
from msgspec.structs import replace
from project_scenes import DIRECTORY, seen_by
from stories import Story

from plasmacloud.common.authorization.actor import Actor
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.operations.api import site_routes
from plasmacloud.vmc.model.records import VMS, Phase
from plasmacloud.vmc.model.site_roles import AWAITS_PEER
from plasmacloud.vmc.sites.operations import SiteView, first_link
from support.permissions import denied


@pytest.fixture
def story():
    story = Story(2)
    story.run(vault=1)
    inventory = story.snapshot().inventory
    story.cluster.put(VMS + "vault", replace(inventory.vms["vault"].spec, site=first_link(inventory, 1)))
    return story


def page(story):
    scene = visible_context(seen_by(story, "root"), Actor.of("root", lambda: DIRECTORY), DIRECTORY)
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
    assert "plasma site promote vault" in page(story)


def test_neither_the_page_nor_the_api_names_a_vm_that_a_policy_hides(story, monkeypatch):
    now = story.snapshot()
    monkeypatch.setattr(
        site_routes.operations, "read_view", mock.AsyncMock(return_value=SiteView(now.inventory, now.site, 1))
    )
    monkeypatch.setattr(site_routes, "read_services", mock.AsyncMock(return_value=()))
    monkeypatch.setattr(site_routes, "actor_of", lambda _: Actor.of("root", lambda: DIRECTORY))

    def answers():
        return page(story), repr(asyncio.run(site_routes.SiteRoutes.get_site.fn(None, None, None)))

    assert all("vault" in answer for answer in answers())
    with denied("vm.read vault@*"):
        assert not any("vault" in answer for answer in answers())
