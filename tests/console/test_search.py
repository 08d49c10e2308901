"""The search in the header, the search and order of lists, and the buttons of advice."""

import html
import re

import pytest
from project_scenes import seen_by, two_projects
from stories import Story

from plasmacloud.console.web.components import command
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.search import MAX_RESULTS, search

STORY = two_projects()


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("web", "/vms/web@shop"),
        ("WE", "/vms/web@shop"),
        ("h2", "/hosts/h2"),
        ("storage", "/storage"),
        ("buckets", "/objects"),
        ("web console", "/vms/web@shop/console"),
        ("plasma vm console web", "/vms/web@shop/console"),
        ("stop web", "vm stop web@shop"),
        ("web stop", "vm stop web@shop"),
        ("vm start db", "vm start db@shop"),
        ("drain h1", "host drain h1"),
        ("create vm", "vm create"),
        ("vm disk grow web", "/vms/web@shop/hardware"),
    ],
)
def test_the_first_result_is_what_the_words_name(text: str, first: str) -> None:
    result = search(seen_by(STORY, "root"), text)[0]
    assert (result.page or " ".join([result.form, *result.values.values()])) == first


def test_a_user_finds_only_what_they_can_see_and_do() -> None:
    guest = seen_by(STORY, "guest")
    for text in ("vault", "rival", "h1", "hosts", "stop web", "create vm", "drain", "web console", "", "nothing here"):
        assert search(guest, text) == [], text
    assert [each.page for each in search(guest, "shop")] == ["/vms/db@shop", "/vms/web@shop"]


def test_an_exact_name_is_found_among_many_that_contain_it() -> None:
    story = Story()
    for name in (*(f"a-n{number}" for number in range(30)), "n1"):
        story.cluster.launch(name, running=False)
    scene = seen_by(story, "root")
    assert len(search(scene, "n")) == MAX_RESULTS
    assert (search(scene, "n1")[0].label, search(scene, "start n1")[0].label) == ("n1", "Start n1")


def test_a_list_sorts_numbers_by_value_reverses_and_keeps_its_order_in_a_search() -> None:
    story = Story()
    for name in ("n10", "n2", "n1"):
        story.cluster.launch(name, running=False)

    def parts(**query: str) -> dict[str, str]:
        return draw("/vms", seen_by(story, "root", query=query)).parts

    def names(**query: str) -> list[str]:
        return re.findall(r'href="/vms/(\w+)"', parts(**query)["vms"])

    assert names() == names(sort="VM") == ["n1", "n2", "n10"]
    assert 'href="?sort=VM&reverse=1"' in html.unescape(parts(sort="VM")["vms"])
    assert names(sort="VM", reverse="1", q="n1") == ["n10", "n1"]
    kept = re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', parts(sort="VM", reverse="1")["tools"])
    assert kept == [("sort", "VM"), ("reverse", "1")]


@pytest.mark.parametrize(
    ("user", "text", "values"),
    [
        ("root", "plasma vm migrate web@shop --to h2", '{"name":"web@shop","to":"h2"}'),
        ("root", "plasma host undrain h1", '{"name":"h1"}'),
        ("root", "plasma host drain h1 --dry-run", None),
        ("root", "plasma pool list", None),
        ("guest", "plasma vm start web@shop", None),
    ],
)
def test_advice_opens_a_form_only_if_that_has_the_same_command(user: str, text: str, values: str | None) -> None:
    found = re.search('data-values="([^"]*)"', command(seen_by(STORY, user), text))
    assert (found and html.unescape(found[1])) == values
