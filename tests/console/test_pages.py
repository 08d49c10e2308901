"""The pages: all that others have written stays text, and each page exists for what there is."""

from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

import msgspec
import pytest
from shown_pages import page_file
from stories import Story, store

from plasmacloud.cluster.records import DRILLS, DrilledVm, DrillRecord
from plasmacloud.common.network_model.records import TOPOLOGY
from plasmacloud.common.network_model.topology import Network, Topology
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.page_context import PageContext, TimedEvent
from plasmacloud.console.web.pages import draw
from plasmacloud.identity.actor import Actor
from plasmacloud.operations.health.overview import build_overview

HOSTILE = "</script><img src=x onerror=\"document.title='owned'\">\x1b[2J"


class Tags(HTMLParser):
    """Names of elements, and addresses that lead somewhere."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.names: list[str] = []
        self.links: set[str] = set()
        self.handlers: list[str] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.names.append(tag)
        self.links |= {value for name, value in attrs if name == "href" and value and tag == "a"}
        self.handlers += [name for name, _ in attrs if name.startswith("on")]


def scene(story: Story) -> PageContext:
    snapshot = story.snapshot()
    happened = (TimedEvent(at_ns=snapshot.now_ns, kind="vm", name=HOSTILE, what=HOSTILE),)
    return PageContext(snapshot=snapshot, overview=build_overview(snapshot), events=happened)


def failed_over() -> Story:
    story = Story()
    story.run(db1=14, git=10, erp=9, web=9, mail=8)
    story.serve_disks("s1", "s2")
    story.cluster.lose("h3")
    story.cluster.settle(after_s=1)
    story.health = store(2)
    return story


def test_every_link_of_every_page_leads_to_a_page() -> None:
    now, seen, ahead = scene(failed_over()), set(), {"/"}
    while ahead:
        path = ahead.pop()
        page = draw(path, now)
        assert page is not None, path
        seen.add(path)
        text = document(page, now)
        links = {link for link in Tags(text).links if link.startswith("/") and HOSTILE not in unquote(link)}
        ahead |= links - seen
    assert {"/", "/hosts", "/vms", "/incidents", "/hosts/h3", "/vms/db1"} <= seen
    assert any(path.startswith("/incidents/h3-") for path in seen)


@pytest.mark.parametrize(
    "path", ["/nothing", "/vms/nobody", "/vms/", "/vms/db1/x", "/incidents/h3-x", "/incidents/h3-1", "/hosts/h9", "//"]
)
def test_an_unknown_path_has_no_page(path: str) -> None:
    assert draw(path, scene(failed_over())) is None


def test_names_logs_and_reasons_are_html_escaped(tmp_path: Path) -> None:
    story = Story()
    story.cluster.launch("web", notes=HOSTILE)
    story.cluster.settle()
    host = msgspec.structs.replace(story.snapshot().inventory.hosts["h1"].record, name=HOSTILE, qemu=HOSTILE)
    story.cluster.put(f"/plasmacloud/vmc/v1/hosts/{HOSTILE}", host)
    story.cluster.guest_ends("web", HOSTILE)
    story.cluster.decide()
    for path in (
        "/",
        "/hosts",
        "/vms",
        "/vms/web",
        "/vms/web/history",
        "/incidents",
        "/networks",
        "/objects",
        "/series",
        "/storage",
        "/store",
        "/activity",
        "/images",
        "/backups",
        "/site",
        "/projects",
    ):
        text = document(draw(path, scene(story)), msgspec.structs.replace(scene(story), actor=Actor(HOSTILE)))  # type: ignore[arg-type]
        found = Tags(text)
        assert found.names.count("script") == text.count('<script src="/assets/'), path
        assert "img" not in found.names
        assert found.handlers == []
        assert "\x1b" not in text
    assert page_file(tmp_path, story).exists()


def test_a_wall_display_has_no_command_bar() -> None:
    now = scene(failed_over())
    page = draw("/", now)
    assert page is not None
    assert 'id="search"' in document(page, now)
    assert 'id="search"' not in document(page, msgspec.structs.replace(now, reads_only=True))


def test_the_overview_says_how_the_last_drill_went() -> None:
    story = Story()
    assert story.look().last_tried == {}
    at_ns = story.snapshot().now_ns
    back = DrilledVm(name="web", host="h2", generation=2, took_ns=4_100_000_000, closed=())
    story.cluster.put(DRILLS + "1", DrillRecord(machine="h1", at_ns=at_ns, vms=(back,)))
    story.pass_time(12 * 86_400)
    assert "12 days ago, 4.1 s" in draw("/", scene(story)).parts["tried"]
    story.cluster.put(DRILLS + "2", DrillRecord(machine="h1", at_ns=at_ns + 1, vms=(back,), problem="db is late"))
    assert story.look().last_tried == {"drill": "12 days ago, db is late"}


def test_networks_without_a_host_are_shown_and_reported() -> None:
    story = Story()
    story.run(web=1)
    story.cluster.put(TOPOLOGY, Topology(network={"lan": Network("10.7.0.0/24", "ovn")}))
    page = draw("/networks", scene(story))
    assert page is not None
    assert "no host runs" in page.said
    assert "10.7.0.0/24" in document(page, scene(story))
    (advice,) = [each for each in story.look().advice if each.command == "plasma network status"]
    assert advice.optional, "a project's network does not make the cluster unfit for an upgrade"
