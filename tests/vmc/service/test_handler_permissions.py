"""The permissions that handlers check beyond their route's own, and the filters of lists.

`test_route_matrix` covers the routes' own permissions.
"""

import base64
import json
from typing import get_args
from unittest import mock

import msgspec
import pytest
from team_cloud import IMAGES, LAN, VM, populate, with_cloud

from plasmacloud.common.authorization import records as iam
from plasmacloud.common.network_model import records as network
from plasmacloud.operations.api.state import Part
from plasmacloud.vmc.model import records
from plasmacloud.vmc.service.requests import image_requests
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
    (f"POST {WEB}/snapshots/old/rollback?force=true", None, ["vm.stop web@shop", "vm.start web@shop"]),
    (f"POST {WEB}/snapshots/old/rollback?start=true", None, ["vm.start web@shop"]),
    (
        f"POST {WEB}/backups/old/restore",
        {"name": "new", "start": True},
        ["vm.put new@shop", "network.change new@shop", "vm.export web@shop", "vm.start new@shop"],
    ),
    ("PUT /v1/vms/new@shop/import", import_header(adopt={"": "rbd/old"}), ["image.put new@shop", "cluster.change *"]),
    ("PUT /v1/images/debian@shop?replace=true", b"", ["image.delete debian@shop"]),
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
    await cloud.client.put(network.HOSTS + "h1", msgspec.json.encode(network.Host("127.0.0.1", "127.0.0.1")))
    await cloud.ok("root", "PUT", "/v1/networks/lan?trial=0", LAN)
    before = [*await cloud.client.get(records.VMS, prefix=True)]
    for request, body, permissions in REQUESTS:
        for permission in permissions:
            with denied(permission):
                response = await cloud.send("root", *request.split(), body)
            assert (response.status_code, DENIAL in response.text) == (403, True), (request, permission, response.text)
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
    texts = {}
    for path, methods in (await cloud.ok("root", "GET", "/schema/openapi.json"))["paths"].items():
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
