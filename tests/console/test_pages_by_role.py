"""Users see only their projects and the actions that their role allows, and long lists have search and paging."""

import re
from urllib.parse import parse_qsl, unquote

import msgspec
import pytest
from project_scenes import DIRECTORY, seen_by, two_projects
from stories import Story

from plasmacloud.backup.jobs.model import JOBS, BackupJob, JobSettings
from plasmacloud.backup.records import REPORTS, Report
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.forms.model import Kind
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.navigation import refusal
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.identity.actor import Actor
from plasmacloud.operations.health.advice import Advice
from plasmacloud.vmc.model.records import COPIES
from support.permissions import denied

STORY = two_projects()


def crawl(scene: PageContext) -> dict[str, str]:
    """Return every page that links lead to from the overview."""
    found: dict[str, str] = {}
    ahead = {"/"}
    while ahead:
        path = ahead.pop()
        page = draw(path, scene)
        assert page is not None, path
        assert refusal(path, scene) == "", path
        found[path] = document(page, scene)
        ahead |= set(map(unquote, re.findall(r'<a href="(/[^"?#]*)"', found[path]))) - {"/account", *found}
    return found


def offered(scene: PageContext) -> set[str]:
    return set(re.findall(r'data-form="([^"]+)"', "".join(crawl(scene).values())))


@pytest.mark.parametrize("user", ["owner", "oncall", "guest"])
def test_nothing_of_another_project_is_on_any_page_or_in_any_form(user: str) -> None:
    scene = seen_by(STORY, user)
    pages = crawl(scene)
    assert "of-web-shop" in pages["/vms/web@shop/snapshots"]
    assert "10.7.0.0/24" in pages["/networks"]
    assert "2 of 7" in pages["/projects"]
    dialogs = {
        command: render_dialog(form, scene, {each.name: "web@shop" for each in form.fields if each.kind is Kind.FIXED})
        for command, form in FORMS.items()
        if form.current is None
    }
    assert [where for where, text in (pages | dialogs).items() if re.search("rival|vault|huge|10[.]8[.]", text)] == []
    assert draw("/vms/vault@rival", scene) is None
    assert all(
        refusal(path, scene) for path in ("/hosts", "/hosts/h1", "/storage", "/store", "/incidents", "/identity")
    )


@pytest.mark.parametrize("host_is_lost", [False, True])
def test_no_sentence_about_the_cluster_names_a_vm_that_a_policy_hides(host_is_lost: bool) -> None:
    story, problem = Story(2), "the backup of vms/vault@rival failed"
    story.run(**{"web@shop": 20, "vault@rival": 20})
    story.serve_disks("s1", "s2", in_sync=False)
    story.cluster.put(REPORTS + "h1", Report(machine="h1", folder="/backups", problem=problem))
    job = BackupJob(name="all", id="1", settings=JobSettings(at="02:30"), created_ns=1, finished_ns=2, problem=problem)
    story.cluster.put(JOBS + "all", job)
    if host_is_lost:
        story.cluster.lose(story.cluster.owner("vault@rival").host)
        story.cluster.settle(after_s=1)
    whole = seen_by(story, "root", warnings=(Advice(subject="vault@rival", says="is old", command="plasma doctor"),))
    with denied("vm.read vault@rival"):
        scene = visible_context(whole, Actor.of("root", lambda: DIRECTORY), DIRECTORY)
        pages = crawl(scene)
    assert [path for path, html in pages.items() if "vault" in html] == []
    assert all("[hidden]" in pages[path] for path in ("/", "/store", "/backups"))
    assert scene.overview.verdict.level is whole.overview.verdict.level


def test_protection_is_judged_on_the_whole_cluster() -> None:
    story = Story(2)
    story.run(**{"web@shop": 20, "vault@rival": 20})
    assert "not protected against a host failure" in crawl(seen_by(story, "guest"))["/vms/web@shop"]


def test_a_role_in_default_shows_the_cluster_until_there_is_another_project() -> None:
    story, alone = Story(), msgspec.structs.replace(DIRECTORY, projects={"default": DIRECTORY.projects["default"]})
    assert "/hosts/h1" in crawl(seen_by(story, "wall", alone))
    assert "/hosts" not in crawl(seen_by(story, "wall"))


def test_each_role_is_offered_only_its_own_actions() -> None:
    own = {"token create"}
    assert offered(seen_by(STORY, "guest")) == offered(seen_by(STORY, "auditor")) == own
    operating = {
        "vm stop",
        "vm restart",
        "vm reset",
        "vm pause",
        "vm migrate",
        "vm snapshot create",
        "vm backup create",
    }
    assert offered(seen_by(STORY, "oncall")) == own | operating
    of_owner, of_root = offered(seen_by(STORY, "owner")), offered(seen_by(STORY, "root"))
    assert {"vm create", "vm delete", "image import", "network group set", "iam bind", "vm backup restore"} <= of_owner
    assert {"host drain", "iam user create", "iam project create", "quota set"} <= of_root - of_owner
    assert offered(seen_by(STORY, "root", reads_only=True)) == set()


def test_the_switcher_narrows_the_lists() -> None:
    pages = crawl(seen_by(STORY, "root", project="shop"))
    for path in ("/vms", "/networks", "/backups", "/projects"):
        content = pages[path].partition("<main")[2]
        assert "shop" in content
        assert not re.search("rival", content), path
    assert re.findall(r'<option value="(\w*)"', pages["/"]) == ["", "default", "rival", "shop"]


def test_two_thousand_vms_are_searched_and_paged() -> None:
    story = Story()
    for number in range(2000):
        story.cluster.launch(f"vm{number:04}", running=False, tags=("even",) if number % 2 == 0 else ())
    scene = seen_by(story, "root")

    def listed(query: str) -> tuple[list[str], str]:
        page = draw("/vms", msgspec.structs.replace(scene, query=dict(parse_qsl(query))))
        assert page is not None
        return re.findall(r'href="/vms/(\w+)"', page.parts["vms"]), page.parts["vms"]

    names, text = listed("")
    assert names == [f"vm{number:04}" for number in range(50)]
    assert "1 to 50 of 2,000" in text
    assert listed("page=40")[0][-1] == "vm1999"
    assert listed("page=999") == listed("page=40")
    assert listed("page=x") == listed("page=0") == listed("")
    assert listed("q=VM199+even")[0] == ["vm1990", "vm1992", "vm1994", "vm1996", "vm1998"]
    assert 'href="?q=even&amp;page=3"' in listed("q=even&page=2")[1]
    assert "Nothing matches “&lt;b&gt;”." in listed("q=<b>")[1]


def test_a_vm_that_is_named_like_a_faulty_machine_does_not_show_its_owner_the_fault() -> None:
    story = Story()
    story.run(**{"gone": 1, "vault@rival": 1})
    story.serve_disks("s1", "s2")
    for copies in story.snapshot().disks.copies.values():
        story.cluster.put(COPIES + copies.disk, msgspec.structs.replace(copies, awaited=("gone",)))
    assert "vault@rival" in crawl(seen_by(story, "root"))["/"]
    assert [path for path, text in crawl(seen_by(story, "wall")).items() if "vault" in text] == []
