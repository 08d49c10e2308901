"""Each part of a page disappears for a user who lacks only the permission that it needs."""

import asyncio
import re
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace
from project_scenes import DIRECTORY, seen_by, two_projects

from plasmacloud.backup.catalog.entries import Entry
from plasmacloud.backup.records import Backup
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import Problem
from plasmacloud.common.network_model.state import trial_key
from plasmacloud.common.tasks.records import TaskRecord
from plasmacloud.console.server import audience
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.server.viewers import query_routes
from plasmacloud.console.web import activity_page
from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.dialog import render_dialog
from plasmacloud.console.web.layout import document
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.search import search
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.records import ApiToken
from plasmacloud.vmc.model.incidents import Incident, Recovery, RecoveryState
from plasmacloud.vmc.model.records import POOLS, Move
from plasmacloud.vmc.service.tasks import Task
from plasmacloud.vmc.service.trash import TrashEntry
from support.permissions import denied

GUEST = Actor.of("guest", lambda: DIRECTORY)
WHOLE_CLUSTER = "@[*]"
DELETED_VM = TrashEntry(id="1", kind="vm", vm="former@shop", uuid="", pool="", disks={}, deleted_ns=1, expires_ns=None)


@pytest.fixture(scope="module")
def story():
    story = two_projects()
    now = story.snapshot()
    pool = now.inventory.pools["default"]
    story.cluster.put(POOLS + "default", replace(pool, images=(*pool.images, "gold@rival")))
    story.cluster.put(trial_key("shop"), now.networks.topology.of_project("shop"))
    return story


def assert_needs(permission, is_shown):
    assert is_shown()
    with denied(permission):
        assert not is_shown()


@pytest.mark.parametrize(
    ("user", "path", "text", "permission"),
    [
        ("root", "/vms", "vault", "vm.read vault@rival"),
        ("root", "/networks", "10.8.0.0/24", "network.read lan@rival"),
        ("root", "/images", "gold", "image.read gold@rival"),
        ("root", "/", 'href="/hosts"', f"vm.read {WHOLE_CLUSTER}"),
        ("root", "/", 'href="/identity"', f"iam.read {WHOLE_CLUSTER}"),
        ("root", "/identity", 'data-form="token delete"', f"iam.change {WHOLE_CLUSTER}"),
        ("root", "/networks", 'data-form="network confirm"', "network.change @shop"),
        ("owner", "/vms/web@shop/console", 'class="viewers"', "vm.console web@shop"),
        ("owner", "/vms/web@shop", "web@shop/console", "vm.console web@shop"),
        ("owner", "/vms/web@shop/backups", 'class="vm-backups"', "backup.read web@shop"),
        ("owner", "/vms/web@shop/backups", "backup-files", "vm.export web@shop"),
        ("root", "/vms/web@shop/backups", "data-may-hold", f"backup.delete {WHOLE_CLUSTER}"),
        ("owner", "/vms/web@shop/cloud-init", "vm-cloud-init", "vm.read-cloud-init web@shop"),
        ("root", "/backups", "/mnt/nas", f"cluster.admin {WHOLE_CLUSTER}"),
        ("owner", "/objects", "Create bucket", "s3.admin @shop"),
        ("owner", "/projects", "oncall", "iam.bind @shop"),
        ("auditor", "/projects", "oncall", f"iam.read {WHOLE_CLUSTER}"),
        ("root", "/activity", 'class="audit-log"', f"audit.read {WHOLE_CLUSTER}"),
        ("owner", "/vms", "former@shop", "vm.read former@shop"),
        ("owner", "/vms", 'data-form="trash restore"', "vm.put former@shop"),
        ("owner", "/vms", 'data-form="trash purge"', "vm.delete former@shop"),
    ],
)
def test_a_part_of_a_page_needs_its_permission(story, user, path, text, permission):
    directory = replace(DIRECTORY, api_tokens={"t": ApiToken(id="t", user="guest", digest="")})

    def is_shown():
        scene = seen_by(story, user, directory, trash=lambda: [DELETED_VM])
        return text in document(draw(path, scene), scene)

    assert_needs(permission, is_shown)


@pytest.mark.parametrize(
    ("command", "project", "permission"),
    [
        ("vm stop", "", "vm.stop web@shop"),
        ("vm create", "shop", "vm.put @shop"),
        ("vm create", "", "vm.put *"),
        ("iam unbind", "", "iam.bind @shop"),
        ("host drain", "", f"host.drain {WHOLE_CLUSTER}"),
    ],
)
def test_a_form_is_offered_only_with_its_permission(story, command, project, permission):
    form = FORMS[command]
    values = {form.fields[0].name: "web@shop", "project": "shop"}
    assert_needs(permission, lambda: form.is_offered(seen_by(story, "root", project=project), values))


@pytest.mark.parametrize(("choice", "action"), [("rival-user", "iam.read"), ('value="*"', "iam.bind")])
def test_the_role_form_suggests_all_users_and_the_whole_cluster_only_with_a_global_role(story, choice, action):
    assert_needs(
        f"{action} {WHOLE_CLUSTER}", lambda: choice in render_dialog(FORMS["iam bind"], seen_by(story, "root"), {})
    )


@pytest.mark.parametrize(
    ("kind", "subject", "permission"), [("drain", "h1", "host.drain *"), ("start", "web@shop", "vm.stop web@shop")]
)
def test_cancelling_a_task_is_offered_only_with_its_permission(story, monkeypatch, kind, subject, permission):
    task = Task(id=f"{kind}/{subject}", kind=kind, subject=subject, says="", cancellable=True)
    monkeypatch.setattr(activity_page, "find_tasks", lambda *_: [task])
    assert_needs(
        permission, lambda: 'data-form="task cancel"' in draw("/activity", seen_by(story, "root")).parts["tasks"]
    )


def test_a_cluster_with_only_the_default_project_is_hidden_without_a_role_in_it(story):
    directory = replace(DIRECTORY, projects={"default": DIRECTORY.projects["default"]})
    assert_needs("vm.read @default", lambda: seen_by(story, "wall", directory).sees_cluster)


@pytest.mark.parametrize("path", ["/hosts/h1", "/storage"])
def test_the_graphs_of_hosts_and_pools_need_a_global_role_even_with_only_the_default_project(story, path):
    directory = replace(DIRECTORY, projects={"default": DIRECTORY.projects["default"]})
    scenes = [seen_by(story, user, directory) for user in ("auditor", "wall")]
    assert ['class="graphs"' in document(draw(path, scene), scene) for scene in scenes] == [True, False]


def test_the_search_finds_a_deleted_vm_only_with_its_read_permission(story):
    assert_needs("vm.read former@shop", lambda: search(seen_by(story, "owner", trash=lambda: [DELETED_VM]), "former"))


def test_only_an_administrator_of_the_cluster_is_offered_the_backups_of_deleted_vms(story):
    backup = Backup(name="b", taken_ns=1, machine="h1", release="", size_bytes=1, sha256="", identity="1" * 32)
    entry = Entry(place="/mnt/nas", folder="vms/former@shop", count=1, newest=backup)
    view = {entry.keys[0]: mock.Mock(value=msgspec.json.encode(entry))}
    assert_needs(f"cluster.admin {WHOLE_CLUSTER}", lambda: choices.deleted_vms(seen_by(story, "root", view=view), {}))


def test_the_form_of_a_group_reveals_its_members_only_to_a_reader_of_iam(story):
    current = FORMS["iam group set"].current
    assert current(seen_by(story, "auditor"), {"name": "shop"}) == {"members": "guest"}
    with pytest.raises(ConfigError, match="no group"):
        current(seen_by(story, "owner"), {"name": "shop"})


def test_an_incident_does_not_name_a_vm_that_a_policy_hides_from_a_global_reader(story):
    returns = tuple(Recovery(vm=name, way=RecoveryState.BACK) for name in ("web@shop", "vault@rival"))
    incident, whole = Incident(host="h1", began_ns=1, detected_ns=2, returns=returns), seen_by(story, "root")
    whole = replace(whole, overview=replace(whole.overview, incidents=(incident,)))
    with denied("vm.read vault@rival"):
        (seen,) = visible_context(whole, Actor.of("auditor", lambda: DIRECTORY), DIRECTORY).overview.incidents
    assert seen.returns == returns[:1]


def test_the_data_behind_the_pages_has_nothing_of_another_project(story):
    names = ("web@shop", "vault@rival")
    tasks = [TaskRecord(id="", kind="start", subject=name, subject_type="vm") for name in names]
    moves = dict.fromkeys(names, (Move(uuid="", generation=1, cause=""),))
    whole = seen_by(story, "root", tasks=lambda: tasks, snapshot=story.snapshot(moves=moves))
    scene = visible_context(whole, GUEST, DIRECTORY)
    for part in (scene.tasks(), scene.events, scene.view, scene.snapshot, scene.overview):
        assert "web@shop" in repr(part)
        assert not re.search(r"\brival", repr(part))


@pytest.mark.parametrize(("asked", "selected"), [("shop", "shop"), ("rival", ""), ("absent", "")])
def test_selecting_another_project_does_not_reveal_it(story, monkeypatch, asked, selected):
    monkeypatch.setattr(audience, "actor_of", lambda _: GUEST)
    request = mock.Mock(scope={"headers": [], "state": {}})
    pages = LivePages(mock.Mock(current=story.snapshot, view=story.cluster.store.view))
    scene = pages.scene_for(audience.audience_of(request, mock.Mock(directory=DIRECTORY), asked))
    assert (scene.project, sorted(scene.snapshot.inventory.vms)) == (selected, ["db@shop", "web@shop"])


def test_the_metrics_of_another_tenant_are_neither_listed_nor_queried(monkeypatch):
    monkeypatch.setattr(query_routes, "actor_of", lambda _: GUEST)
    request, flaredb = mock.Mock(), mock.AsyncMock(tenants=["shop", "rival"])
    assert query_routes.list_tenants.fn(request, flaredb) == ["shop"]
    with pytest.raises(Problem, match="has no role"):
        asyncio.run(query_routes.run_query.fn(request, flaredb, "rival", "up"))


@pytest.mark.parametrize("permission", ["vm.read vault@rival", f"vm.read {WHOLE_CLUSTER}"])
def test_the_drain_dialog_has_an_estimate_only_for_a_user_who_sees_all_vms(story, permission):
    values = {"name": story.cluster.owner("web@shop").host}
    assert_needs(
        permission, lambda: "will take about" in render_dialog(FORMS["host drain"], seen_by(story, "root"), values)
    )
