"""The permissions that handlers check beyond their route's own, and the filters of lists.

`test_route_matrix` covers the routes' own permissions.
"""

import base64
import json
import re
from typing import get_args
from unittest import mock

import msgspec
import pytest
from team_cloud import IMAGES, LAN, VM, create_waiting, populate, with_cloud

from plasmacloud.base.release_levels import LEVEL
from plasmacloud.common.network_model import records as network
from plasmacloud.common.tasks.records import TaskRecord
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.identity import records as iam
from plasmacloud.operations.api import state_routes
from plasmacloud.operations.api.state import Part
from plasmacloud.vmc.api import host_routes
from plasmacloud.vmc.model import records
from plasmacloud.vmc.service import task_history
from plasmacloud.vmc.service.requests import image_requests
from plasmacloud.vmc.service.vms import read_inventory
from support.permissions import DENIAL, denied
from support.wait import wait_until_async

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")

WEB = "/v1/vms/web@shop"
STOPPED = VM | {"running": False}
WHOLE_CLUSTER = "@[*]"


def import_header(**fields):
    vm = {"name": "new@shop", "image": "blank", "running": False, "disk_bytes": 1 << 20}
    header = json.dumps({"vm": vm, **fields}).encode()
    return len(header).to_bytes(4) + header


REQUESTS = [
    ("POST /v1/vms", VM | {"name": "new@shop"}, ["vm.put new@shop", "vm.start new@shop"]),
    ("PUT /v1/vms/new@shop", VM, ["vm.start new@shop"]),
    (f"PUT {WEB}", STOPPED, ["vm.stop web@shop"]),
    (f"DELETE {WEB}?force=true", None, ["vm.stop web@shop"]),
    (f"POST {WEB}/start", None, ["vm.resume web@shop"]),
    ("POST /v1/vm-checks", {"new@shop": VM}, ["vm.put new@shop", "vm.start new@shop"]),
    ("POST /v1/vm-checks", {"web@shop": STOPPED}, ["vm.stop web@shop"]),
    (f"POST {WEB}/rename?to=new", None, ["vm.delete *@shop", "vm.put new@shop", "vm.console web@shop"]),
    (
        f"POST {WEB}/clone",
        {"name": "new@zebra", "running": True},
        ["vm.export web@shop", "vm.put new@zebra", "vm.start new@zebra"],
    ),
    (f"POST {WEB}/image", {"name": "new@zebra", "replace": True}, ["image.put new@zebra", "image.delete new@zebra"]),
    (f"POST {WEB}/disks/root/replace", {"from_vm": "db@zebra", "from_disk": "root"}, ["vm.export db@zebra"]),
    (f"POST {WEB}/snapshots/old/rollback?force=true", None, ["vm.stop web@shop", "vm.start web@shop"]),
    (f"POST {WEB}/snapshots/old/rollback?start=true", None, ["vm.start web@shop"]),
    (
        f"POST {WEB}/backups/old/restore",
        {"name": "new", "start": True},
        ["vm.put new@shop", "network.change new@shop", "vm.export web@shop", "vm.start new@shop"],
    ),
    (f"GET {WEB}/backups/old/plan?target=new&disk=root", None, ["vm.read new@shop"]),
    (f"POST {WEB}/backups/old/restore", {"in_place": True}, ["vm.rollback web@shop"]),
    (f"POST {WEB}/backups/old/restore", {"name": "new", "live": True}, ["vm.start new@shop"]),
    (f"POST {WEB}/backups/old/restore", {"name": "new", "disk": "root"}, ["vm.put new@shop", "vm.export web@shop"]),
    ("PUT /v1/vms/new@shop/import", import_header(adopt={"": "rbd/old"}), ["image.put new@shop", "cluster.change *"]),
    ("PUT /v1/images/debian@shop?replace=true", b"", ["image.delete debian@shop"]),
    ("POST /v1/images/debian@shop/download", {"url": "", "checksum": ""}, ["image.put debian@shop"]),
    ("POST /v1/tasks/start/web@shop/cancel", None, ["vm.stop web@shop"]),
    ("POST /v1/tasks/migrate/web@shop/cancel", None, ["vm.migrate web@shop"]),
    ("POST /v1/tasks/move/web@shop/cancel", None, ["vm.put web@shop"]),
    ("POST /v1/tasks/drain/h1/cancel", None, ["host.drain *"]),
    ("POST /v1/tasks/rebalance/default/cancel", None, ["cluster.change *"]),
    (
        "PUT /v1/topology?project=shop",
        {"network": {"dmz@zebra": LAN}},
        ["network.change @shop", "network.change dmz@zebra", "network.read dmz@zebra"],
    ),
    ("PUT /v1/ports/tap", {"network": "lan", "host": "h1"}, [f"network.change {WHOLE_CLUSTER}"]),
    ("PUT /v1/routers/gw", {"networks": ["lan"], "address": "192.0.2.1/24"}, [f"network.change {WHOLE_CLUSTER}"]),
]


@with_cloud
async def test_a_request_is_refused_to_a_user_who_lacks_only_one_of_its_permissions(cloud):
    await cloud.ok("root", "PUT", f"{WEB}?wait=50s", VM)
    await cloud.ok("root", "POST", f"{WEB}/pause")
    await cloud.client.put(LEVEL_KEY, str(LEVEL))  # The OVN host has no process that could accept the release.
    await cloud.client.put(network.HOSTS + "h1", msgspec.json.encode(network.Host("127.0.0.1", "127.0.0.1")))
    await cloud.ok("root", "PUT", "/v1/networks/lan?trial=0", LAN)
    await cloud.ok("root", "PUT", "/v1/vms/old@shop", STOPPED)
    await cloud.ok("root", "DELETE", "/v1/vms/old@shop?wait=50s")
    entry = f"/v1/trash/{(await cloud.ok('root', 'GET', '/v1/trash'))[0]['id']}"
    of_trash = [
        (f"DELETE {entry}", None, ["vm.delete old@shop"]),
        (f"POST {entry}/restore", None, ["vm.put old@shop"]),
        (f"POST {entry}/restore?as=new", None, ["vm.delete *@shop", "vm.put new@shop", "vm.console old@shop"]),
    ]
    with denied("vm.read old@shop"):
        assert await cloud.ok("root", "GET", "/v1/trash") == []
        assert (await cloud.send("root", "DELETE", entry)).status_code == 404
    before = [*await cloud.client.get(records.VMS, prefix=True)]
    for request, body, permissions in (*REQUESTS, *of_trash):
        for permission in permissions:
            with denied(permission):
                response = await cloud.send("root", *request.split(), body)
            assert (response.status_code, DENIAL in response.text) == (403, True), (request, permission, response.text)
    assert (
        "its own project" in (await cloud.send("root", "POST", f"{WEB}/backups/old/restore", {"name": "a@zebra"})).text
    )
    assert "its own project" in (await cloud.send("root", "GET", f"{WEB}/backups/old/plan?target=db@zebra")).text
    assert [*await cloud.client.get(records.VMS, prefix=True)] == before


@pytest.fixture(autouse=True)
def listed_images(monkeypatch):
    """Answer in place of the storage server, which the scripted cluster lacks."""
    images = [mock.Mock(format="raw", file_bytes=1, needs_uefi=False, problem="") for _ in range(len(IMAGES) + 1)]
    for image, name in zip(images, [*IMAGES, "hidden@third"], strict=True):
        image.name = name
    listing = image_requests.merge_listings("default", {"127.0.0.1:1": images})
    monkeypatch.setattr(image_requests, "list_images", mock.AsyncMock(return_value=listing))


async def read_lists(cloud, user, project=""):
    """Return the text of every list by its path. With a ``project``, only the lists that can be narrowed to one."""
    texts, host = {}, (await read_inventory(cloud.client)).vms["hidden-db"].owner.host
    for template, methods in (await cloud.ok("root", "GET", "/schema/openapi.json"))["paths"].items():
        path = template.replace("/hosts/{name}", f"/hosts/{host}")
        if "get" not in methods or "{" in path or path.endswith(("/events", "/stream", "/doctor")):
            continue
        parameters = {each["name"] for each in methods["get"].get("parameters", ())}
        if path == "/v1/state" and not project:
            parts = "&".join(f"part={part}" for part in get_args(Part))
            state = await cloud.ok(user, "GET", f"{path}?{parts}&protections=true")
            texts[path] = f"{state} {[base64.b64decode(record['value']) for record in state['records']]}"
        elif not project or "project" in parameters:
            texts[path] = (await cloud.send(user, "GET", f"{path}?project={project}" if project else path)).text
    return texts


def showing(texts, word):
    return {path for path, text in texts.items() if word in text}


@with_cloud
async def test_a_user_of_two_projects_sees_both_in_every_list_unless_one_is_selected(cloud):
    await populate(cloud)
    await cloud.ok("root", "PUT", "/v1/networks/hidden-lan", LAN)
    await cloud.ok("root", "PUT", "/v1/vms/hidden-db?wait=50s", VM)
    await create_waiting(cloud, "root", "hidden-big")
    await cloud.client.put(iam.PROJECTS + "hidden", msgspec.json.encode(iam.Project(name="hidden")))
    with mock.patch.dict(IMAGES, {"hidden@third": 1}):
        await cloud.advertise()
    binding = iam.Binding(project="zebra", subject="ann", role=iam.Role.VIEWER)
    await cloud.client.put(binding.key, msgspec.json.encode(binding))
    await cloud.client.put(iam.CHANGES, b"0")
    await wait_until_async(lambda: cloud.actor("ann").may_in("vm.read", "zebra"), "the new role applies")

    texts = await read_lists(cloud, "ann")
    lists = {f"/v1/{it}" for it in ("vms", "hosts", "images", "pools", "networks", "quotas", "state", "tasks/history")}
    assert showing(texts, "zebra") & showing(texts, "shop") >= lists
    assert not showing(texts, "hidden")
    assert not showing(await read_lists(cloud, "ann", "shop"), "zebra")
    assert not showing(await read_lists(cloud, "ann", "zebra"), "shop")
    assert (await cloud.send("ann", "POST", "/v1/vms/web@zebra/stop")).status_code == 403
    assert "'complete': False" in texts["/v1/state"]
    assert sum(map(float, re.findall(r"(?m)^plasma_vmc_vms\S* (\S+)", texts["/metrics"]))) == 4


@with_cloud
async def test_a_project_user_cannot_have_countless_vms_decoded(cloud):
    answer = await cloud.send("ann", "POST", "/v1/vm-checks", {str(number): {} for number in range(200_000)})
    assert (answer.status_code, "too many objects" in answer.text) == (400, True)


@with_cloud
async def test_the_state_stream_has_only_the_users_projects(cloud):
    for project in ("shop", "zebra"):
        await cloud.ok("root", "PUT", f"/v1/vms/web@{project}", STOPPED)
    with mock.patch.object(state_routes, "still_admitted", side_effect=[True, False]):
        text = (await cloud.send("ann", "GET", "/v1/state/stream")).text
    assert ("web@shop" in text, "zebra" in text, '"complete":true' in text) == (True, False, False)


@with_cloud
async def test_the_state_of_one_vm_has_no_other_vm_and_none_of_another_project(cloud):
    names = ("web@shop", "web2@shop", "web@zebra")
    for name in names:
        await cloud.ok("root", "PUT", f"/v1/vms/{name}?wait=50s", {"image": "ticker"})
    for name, shown in ("web@shop", ["web@shop"]), ("web@zebra", []):
        query = f"part=inventory&part=replicas&part=moves&vm={name}"
        state = await cloud.ok("ann", "GET", f"/v1/state?{query}&protections=true")
        with mock.patch.object(state_routes, "still_admitted", side_effect=[True, False]):
            stream = (await cloud.send("ann", "GET", f"/v1/state/stream?{query}")).text
        assert [it for it in names if it in str(state)] == [it for it in names if it in stream] == shown
        assert list(state["protections"]) == shown


@with_cloud
async def test_running_tasks_and_evacuated_vms_leave_out_a_vm_that_the_user_may_not_read(cloud):
    async def lists_vm(path):
        return "web@shop" in (await cloud.send("root", "GET", path)).text

    export = TaskRecord(id="1", kind="export", subject="web@shop", subject_type="vm")
    with (
        mock.patch.object(task_history, "history_in", return_value=[export]),
        mock.patch.object(host_routes, "read_evacuated_vms", return_value=["web@shop"]),
    ):
        for path in ("/v1/tasks", "/v1/tasks/history/1", "/v1/hosts/h1/evacuated-vms"):
            assert await lists_vm(path), path
            with denied("vm.read web@shop"):
                assert not await lists_vm(path), path


@with_cloud
async def test_bringing_vms_back_needs_the_permission_to_migrate_each(cloud):
    await cloud.ok("root", "PUT", f"{WEB}?wait=50s", VM)
    path = f"/v1/hosts/{(await read_inventory(cloud.client)).vms['web@shop'].owner.host}/undrain?bring_back=true"
    with mock.patch.object(host_routes, "read_evacuated_vms", return_value=["web@shop", "gone"]):
        with denied("vm.migrate web@shop"):
            assert (await cloud.send("root", "POST", path)).status_code == 403
        requested, refused = (await cloud.ok("root", "POST", path))["remarks"]
    assert (requested, "gone does not return" in refused) == ("Migrations back were requested for web@shop", True)


@with_cloud
async def test_the_reply_to_a_change_of_a_host_leaves_out_a_vm_that_the_user_may_not_read(cloud):
    await cloud.ok("root", "PUT", f"{WEB}?wait=50s", VM)
    path = f"/v1/hosts/{(await read_inventory(cloud.client)).vms['web@shop'].owner.host}"
    assert "web@shop" in str(await cloud.ok("root", "PATCH", path, {"tags": ["fast"]}))
    with denied("vm.read web@shop"):
        assert "web@shop" not in str(await cloud.ok("root", "PATCH", path, {"tags": []}))


@with_cloud
async def test_a_packet_trace_reveals_neither_another_project_nor_the_flows_of_the_cluster(cloud):
    await cloud.ok("bob", "PUT", "/v1/networks/lan@zebra", LAN | {"backend": "ovn"})
    await cloud.ok("bob", "PUT", "/v1/vms/web@zebra", STOPPED | {"network": "lan"})
    path = "/v1/topology/checked-trace?from=web@zebra&to=10.0.0.9&service=icmp"
    with mock.patch("plasmacloud.prismnet.ovn_trace.trace_flows", return_value=mock.Mock(delivered=False, text="all")):
        assert [(await cloud.ok(user, "GET", path))["flows"] for user in ("root", "bob")] == ["all", ""]
        assert (await cloud.send("ann", "GET", path)).is_client_error


@with_cloud
async def test_the_history_shows_a_network_change_only_to_its_project(cloud):
    async def entries(user):
        tasks = await cloud.ok(user, "GET", "/v1/tasks/history?kind=network")
        return [task["message"] for task in tasks if task["subject"] == "fresh@zebra"]

    for _ in range(2):
        await cloud.ok("bob", "PUT", "/v1/networks/fresh@zebra", LAN)
    assert [await entries(user) for user in ("bob", "ann")] == [["created the network"], []]


@with_cloud
async def test_a_parameter_that_the_route_ignores_does_not_keep_a_change_out_of_the_history(cloud):
    await cloud.ok("root", "PATCH", "/v1/quotas/shop?dry_run=true", {"vms": 77})
    tasks = await cloud.ok("root", "GET", "/v1/tasks/history?kind=change-quota")
    assert [task["subject"] for task in tasks] == ["shop"]
