"""Layout, contrast, accessibility and keyboard use of the pages, in a browser and on fixed data."""

from pathlib import Path

import pytest
from form_steps import freeze, needs_axe, problems_of
from project_scenes import seen_by, two_projects
from shown_pages import page_file, scene_file
from stories import Story, store

from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.navigation import SECTIONS
from support.browser import chromium, needs_chromium, new_page

pytestmark = [
    pytest.mark.slow,
    needs_chromium,
]

LOW_CONTRAST = """(() => {
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", { willReadFrequently: true });
  const over = (colours) => {
    canvas.fillStyle = "white"; canvas.fillRect(0, 0, 1, 1);
    for (const colour of colours) { canvas.fillStyle = colour; canvas.fillRect(0, 0, 1, 1); }
    return [...canvas.getImageData(0, 0, 1, 1).data].slice(0, 3);
  };
  const light = (rgb) => rgb.map((v) => v / 255).map((v) => v <= .04045 ? v / 12.92 : ((v + .055) / 1.055) ** 2.4)
    .reduce((sum, v, i) => sum + v * [.2126, .7152, .0722][i], 0);
  const found = [];
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const element = walker.currentNode.parentElement, text = walker.currentNode.textContent.trim();
    if (!text || !element.getClientRects().length || element.closest(".vh, .skip, script")) continue;
    const behind = [];
    for (let each = element; each; each = each.parentElement) behind.unshift(getComputedStyle(each).backgroundColor);
    const ground = over(behind), ink = over([...behind, getComputedStyle(element).color]);
    const [a, b] = [light(ground), light(ink)].sort((x, y) => y - x);
    if ((a + .05) / (b + .05) < 4.5) found.push(`${text}: ${((a + .05) / (b + .05)).toFixed(2)}`);
  }
  return found;
})()"""


@pytest.fixture(scope="module")
def browser():
    with chromium() as started:
        yield started


@pytest.fixture
def tab(browser):
    with new_page(browser) as opened:
        yield opened


def show(tab, file: Path) -> None:
    tab.goto(file.as_uri())
    freeze(tab)


def calm() -> Story:
    story = Story()
    story.run(erp=8, db1=8, db2=8, build1=4, git=4, files=2, mail=2, web1=2)
    story.serve_disks("s1", "s2")
    return story


def dying() -> Story:
    """h2 is lost; its VMs are on their way."""
    story = calm()
    story.cluster.lose("h2")
    story.cluster.decide()
    story.pass_time(0.4)
    story.cluster.decide()
    story.health = store(2)
    return story


@pytest.mark.extended
@pytest.mark.parametrize("make", [pytest.param(calm, marks=pytest.mark.release("scenarios")), dying])
def test_every_page_fits_the_window_and_has_enough_contrast_and_one_heading(
    tab, tmp_path: Path, make: type[Story]
) -> None:
    scene = seen_by(make(), "root")
    incidents = [f"/incidents/{incident.id}" for incident in scene.overview.incidents]
    for path in (*(each.path for each in SECTIONS), "/hosts/h1", "/vms/db1", *incidents):
        show(tab, scene_file(tmp_path, scene, path))
        assert tab.evaluate("document.querySelectorAll('h1:not(#silence h1)').length") == 1, path
        for width in (390, 1280):
            tab.set_viewport_size({"width": width, "height": 900})
            assert tab.evaluate("document.documentElement.scrollWidth") <= width, path
        for scheme in ("dark", "light"):
            tab.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            assert tab.evaluate(LOW_CONTRAST) == [], (path, scheme)


@pytest.mark.extended
@needs_axe
def test_the_pages_of_a_failover_and_of_a_project_are_accessible(tab, tmp_path: Path) -> None:
    failover, project = seen_by(dying(), "root"), seen_by(two_projects(), "owner")
    pages = {
        "overview-in-failover": (failover, "/"),
        "incident": (failover, f"/incidents/{failover.overview.incidents[0].id}"),
        "project-overview": (project, "/"),
        "project-vms": (project, "/vms"),
        **{f"vm-{name}": (project, f"/vms/web@shop/{name}") for name in ("hardware", "snapshots", "history")},
    }
    for name, (scene, path) in pages.items():
        show(tab, scene_file(tmp_path, scene, path))
        assert problems_of(tab, name) == []


def test_the_header_fits_a_desktop(tab, tmp_path: Path) -> None:
    tab.set_viewport_size({"width": 1280, "height": 900})
    show(tab, scene_file(tmp_path, seen_by(two_projects(), "root"), "/"))
    tops = tab.locator("header > :not(nav, output)").evaluate_all("all => all.map((each) => each.offsetTop)")
    assert max(tops) - min(tops) < 15, "the header's controls are on one line"
    assert len(set(tab.locator("header nav a").evaluate_all("links => links.map((link) => link.offsetTop)"))) == 1


@pytest.mark.extended
def test_long_names_in_advice_and_reasons_do_not_widen_the_overview(tab, tmp_path: Path) -> None:
    story = Story()
    story.run(erp=8)
    story.cluster.lose("h3")
    tab.set_viewport_size({"width": 390, "height": 900})
    show(tab, page_file(tmp_path, story, "/"))
    assert tab.locator(".list b").count()
    tab.locator(".list b, .why span, .side .soft").evaluate_all("all => all.forEach(it => it.append('x'.repeat(80)))")
    assert tab.evaluate("document.documentElement.scrollWidth") <= 390


def test_the_slash_key_focuses_the_search(tab, tmp_path: Path) -> None:
    tab.goto(page_file(tmp_path, calm(), "/vms/db1").as_uri())
    tab.keyboard.press("/")
    assert tab.evaluate("[document.activeElement.id, document.activeElement.value]") == ["search", ""]


def test_the_search_is_disabled_until_its_script_has_loaded(tab, tmp_path: Path) -> None:
    file = page_file(tmp_path, Story())
    script = (tmp_path / "search.js").rename(tmp_path / "late.js")
    show(tab, file)
    assert tab.is_disabled("#search")
    tab.add_script_tag(url=script.as_uri())
    assert tab.is_enabled("#search")


def test_a_refusal_names_the_labels_of_the_form_instead_of_options_and_api_fields(tab, tmp_path: Path) -> None:
    scene = seen_by(two_projects(), "root")
    show(tab, scene_file(tmp_path, scene, "/vms"))
    tab.evaluate("showDialog", render_dialog(FORMS["vm create"], scene, {}))

    def shown(**problem: str) -> str:
        tab.evaluate("(problem) => showRefusal(dialog.firstElementChild, new Refusal(400, problem))", problem)
        return tab.inner_text("dialog .problem")

    assert shown(detail="memory_mib must be 16", field="memory_mib", rule="must be 16MiB") == "Memory must be 16MiB."
    assert shown(detail="'--cpus' lacks memory_mib", hint="give it a --network, or run plasma vm set --cpus 1") == (
        "'--cpus' lacks “Memory”. Give it a “Network”, or run plasma vm set --cpus 1."
    )


def test_times_are_in_the_time_zone_of_the_browser(browser, tmp_path: Path) -> None:
    with new_page(browser, timezone_id="America/New_York", locale="en-US") as tab:
        tab.goto(page_file(tmp_path, calm(), "/vms/db1/history").as_uri())  # Its clock is at 00:16:40 UTC in 1970.
        assert (tab.inner_text("#moves time"), tab.inner_text("#live")) == ("1969-12-31 19:16", "19:16:40 EST")
