"""Two teams share one cluster through the public API, and neither can see or affect the other's objects.

Everything that belongs to the second team has the word ``zebra`` in its name, so a leak is a substring of a response.
"""

import asyncio
import base64
import contextlib
import json
import re
from collections.abc import Awaitable, Callable
from typing import Any, get_args

import msgspec
import pytest
from running_plane import Plasma
from team_cloud import GIB, LAN, ROLES, VM, Cloud, populate, with_cloud

from plasmacloud.base.errors import ExitCode
from plasmacloud.client import Client
from plasmacloud.iam import plans
from plasmacloud.iam.changes import change as change_iam
from plasmacloud.iam.project_contents import release_project
from plasmacloud.identity import records as iam
from plasmacloud.operations.api.state import Part
from plasmacloud.vmc.api.events import _events
from plasmacloud.vmc.api.waits import Waits
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.snapshots import Snapshot
from plasmacloud.vmc.service import vms
from support.store import Store
from support.wait import DEADLINE_S

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")


@pytest.mark.extended
@with_cloud
async def test_no_route_shows_or_changes_the_objects_of_the_other_team(cloud: Cloud) -> None:
    await populate(cloud)
    paths = (await cloud.ok("root", "GET", "/schema/openapi.json"))["paths"]
    before = {kv.key: kv.value for kv in await cloud.client.get(records.VMS, prefix=True)}
    shown = 0
    for template, methods in paths.items():
        if template.endswith(("/events", "/stream")):
            continue  # These never end. The next test reads events.
        for method in map(str.upper, methods):
            for name in ("web@shop", "zebr-db@shop", "lan@shop", "h1", "h2", "h3") if method == "GET" else ():
                path = re.sub(r"\{\w+\}", "x", template.replace("{name}", name).replace("{project}", "shop"))
                response = await cloud.send("ann", method, path)
                assert "zebra" not in response.text, path
                shown += "web@shop" in response.text
                if "{name}" not in template:
                    assert "@zebra" not in (await cloud.send("ann", method, f"{path}?project=zebra")).text, path
                    break
            for name in ("web@zebra", "absent@zebra") if "{" in template and "/hosts/" not in template else ():
                path = template.replace("{name}", name).replace("{subject}", name).replace("{project}", "zebra")
                response = await cloud.send("ann", method, re.sub(r"\{\w+\}", "x", path), {})
                is_by_id = "/tasks/" in path or "/trash/" in path
                assert response.status_code == 403 or (is_by_id and response.is_client_error), (method, path)
    assert shown >= 5
    everything = "&".join(f"part={part}" for part in get_args(Part))
    for user in ROLES:
        state = await cloud.ok(user, "GET", f"/v1/state?{everything}&protections=true")
        values = b"".join(base64.b64decode(record["value"]) for record in state["records"])
        assert (b"zebra" in values) == ("zebra" in str(state)) == (user != "ann")
        counts = re.findall(r"(?m)^plasma_vmc_vms\S* (\S+)", (await cloud.send(user, "GET", "/metrics")).text)
        assert sum(map(float, counts)) == {"root": 4, "ann": 1, "bob": 3}[user]
    assert {kv.key: kv.value for kv in await cloud.client.get(records.VMS, prefix=True)} == before
    launched = await cloud.ok("ann", "POST", "/v1/vms", VM | {"name": "big@shop", "memory_mib": 900})
    assert "zebra" not in str(launched)  # Its warnings are about the capacity of the whole cluster.
    await cloud.ok("ann", "DELETE", "/v1/vms/big@shop?force=true&wait=50s")
    assert [vm["name"] for vm in await cloud.ok("ann", "GET", "/v1/vms")] == ["web@shop"]
    assert len(await cloud.ok("root", "GET", "/v1/vms")) == 4
    assert len(await cloud.ok("root", "GET", "/v1/vms?project=zebra")) == 3


@with_cloud
async def test_the_task_history_shows_only_the_users_project(cloud: Cloud) -> None:
    (user, project), (other, _) = [each for each in ROLES.items() if each[1] not in ("*", "default")][:2]
    await cloud.ok(user, "POST", "/v1/vms", {"name": f"web@{project}", "image": "ticker", "running": False})
    (task,) = await cloud.ok(user, "GET", "/v1/tasks/history?state=succeeded")
    assert (task["kind"], task["user"], task["via"]) == ("create", user, "api")
    assert (await cloud.ok(user, "GET", f"/v1/tasks/history/{task['id']}"))["log"][0]["text"] == "creation requested"
    assert await cloud.ok(other, "GET", "/v1/tasks/history") == []
    assert (await cloud.send(other, "GET", f"/v1/tasks/history/{task['id']}")).status_code == 404


@with_cloud
async def test_the_event_stream_shows_only_the_users_project(cloud: Cloud) -> None:
    async with contextlib.aclosing(_events(cloud.client, Waits(), lambda: True, cloud.actor("ann"), "")) as events:
        assert (await anext(events)).event == "live"
        await vms.launch(cloud.client, "ticker", "first@zebra")
        await vms.launch(cloud.client, "ticker", "second@shop")
        async with asyncio.timeout(DEADLINE_S):
            async for event in events:
                assert b"zebra" not in (event.data or b"")
                if b"runs on" in (event.data or b""):
                    break


@pytest.mark.extended
@with_cloud
async def test_a_request_cannot_reach_into_another_project_or_the_hosts(cloud: Cloud) -> None:
    await populate(cloud)
    theirs = (await vms.read_inventory(cloud.client)).vms["web@zebra"].spec
    snapshot = Snapshot(id="0" * 16, name="s", uuid=theirs.uuid, disk=theirs.disk, pool="default", taker="s1")
    await cloud.client.put(snapshot.key, msgspec.json.encode(snapshot))
    for settings, words in (
        ({"network": "lan@zebra"}, "may not use the network"),
        ({"network": "absent@zebra"}, "may not use the network"),
        ({"network": "lan@default"}, "may not use the network"),
        ({"network": "user"}, "may not use the network"),
        ({"network": "bridge:br0"}, "may not use the network"),
        ({"nics": {"nic1": {"network": "flat@zebra"}}}, "may not use the network"),
        ({"nics": {"nic1": {"network": "user"}}}, "may not use the network"),
        ({"nics": {"nic1": {"network": "user@default"}}}, "may not use the network user"),
        (
            {"nics": {"nic1": {"network": "own"}}, "network": "none", "health_check": "tcp:192.0.2.1:22"},
            "needs a bridge",
        ),
        ({"after": ["web@zebra"]}, "not in its project"),
        ({"after": ["zebr-db"]}, "there is no VM"),
        ({"priority": 1}, "priority of at most 0"),
        ({"cdrom": "zebra-gold@zebra"}, "cannot use the image"),
        ({"disks": {"data": {"image": "zebra-gold@zebra.qcow2"}}}, "cannot use the image"),
        ({"disks": {"data": {"image": f"snapshot:{snapshot.id}"}}}, "has no snapshot"),
        ({"disks": {"data": {"image": "absent"}}}, "available: ticker, debian"),
    ):
        for name in ("new@shop", "web@shop"):
            await cloud.refused("ann", "PUT", f"/v1/vms/{name}", VM | {"network": "lan"} | settings, words)
    for image in ("zebra-gold@zebra", "absent@zebra", "absent"):
        await cloud.refused("ann", "PUT", "/v1/vms/new@shop", {"image": image}, 'available: ticker, debian"')
    await cloud.refused("root", "PUT", "/v1/vms/new", VM | {"network": "lan@zebra"}, "may not use the network")
    await cloud.refused("root", "PUT", "/v1/vms/new@absent", VM, "there is no project")
    await cloud.refused("ann", "POST", "/v1/vms/web@shop/clone", {"name": "copy@zebra"}, "has no role")
    await cloud.refused("ann", "POST", "/v1/vms/web@shop/image", {"name": "debian@default"}, "has no role")
    await cloud.refused("ann", "PATCH", "/v1/quotas/shop", {"allow_networks": ["user"]}, "has no role")
    await cloud.refused("ann", "PUT", "/v1/security-groups/g@shop", {"members": ["web@zebra"]}, "not in its project")
    await cloud.refused("ann", "PUT", "/v1/routers/r@shop", {"networks": ["lan@zebra"]}, "not in its project")
    await cloud.refused("ann", "PUT", "/v1/ports/p@shop", {"network": "lan", "host": "h1"}, "has no role")
    await cloud.refused("ann", "PUT", "/v1/topology?project=shop", {"network": {"x@zebra": LAN}}, "has no role")

    await cloud.ok("ann", "PUT", "/v1/vms/twin@shop", VM | {"network": "flat", "mac": "52:54:00:00:00:01"})
    for user, project in (("ann", "shop"), ("bob", "zebra")):
        response = await cloud.send(user, "POST", f"/v1/vms/web@{project}/start", **{"Idempotency-Key": "1"})
        assert response.json()["name"] == f"web@{project}"

    await cloud.ok("root", "PUT", "/v1/networks/lan", {"subnet": "10.0.0.0/16"})
    await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"allow_networks": ["lan", "bridge:br0/120"]})
    shared = await cloud.ok("ann", "PUT", "/v1/vms/guest@shop", VM | {"network": "lan@default"})
    assert shared["spec"]["network"] == "lan@default"
    await cloud.ok("ann", "PUT", "/v1/vms/tagged@shop", VM | {"network": "bridge:br0", "vlan": 120})
    await cloud.refused("ann", "PUT", "/v1/vms/tagged@shop", VM | {"network": "bridge:br0", "vlan": 0}, "may not use")


@pytest.mark.extended
@with_cloud
async def test_a_spec_reads_back_as_it_was_written(cloud: Cloud) -> None:
    await cloud.ok("ann", "PUT", "/v1/vms/db@shop", VM)
    disks = {"own": {"image": "debian"}, "shared": {"image": "debian@default"}}
    wanted = {"image": "debian", "network": "lan", "after": ["db"], "disks": disks, "nics": {"nic1": {"network": "b"}}}
    shown = (await cloud.ok("ann", "PUT", "/v1/vms/web@shop", wanted))["spec"]
    spec = (await vms.read_inventory(cloud.client)).vms["web@shop"].spec
    assert (spec.image, spec.segment, spec.after) == ("debian@shop", "lan@shop", ("db@shop",))
    assert [volume.image for volume in spec.volumes] == ["debian@shop", "debian"]
    assert (shown["image"], shown["network"], shown["after"]) == ("debian", "lan", ["db"])
    for again in (wanted, shown, wanted | {"image": "debian@shop", "network": "lan@shop", "after": ["db@shop"]}):
        await cloud.ok("ann", "PUT", "/v1/vms/web@shop", again)
        assert (await vms.read_inventory(cloud.client)).vms["web@shop"].spec == spec


@with_cloud
async def test_quotas_refuse_growth_and_allow_shrinking(cloud: Cloud) -> None:
    await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"vms": 2, "cpus": 3, "memory_mib": 256, "disk_bytes": 3 * GIB})
    web = {"image": "debian", "cpus": 2, "memory_mib": 128, "running": False}
    await cloud.ok("ann", "PUT", "/v1/vms/web@shop", web)
    usage = {"vms": 1, "cpus": 2, "memory_mib": 128, "disk_bytes": 2 * GIB, "snapshot_bytes": 0}
    usage |= {"bucket_bytes": 0, "backup_bytes": 0}
    assert [(each["project"], each["usage"]) for each in await cloud.ok("ann", "GET", "/v1/quotas")] == [
        ("shop", usage)
    ]
    for path, body, words in (
        ("new@shop", VM | {"cpus": 2}, "vCPUs: it uses 2 of 3, and this request needs 2 more"),
        ("new@shop", VM | {"memory_mib": 129}, "quota for memory"),
        ("new@shop", {"image": "debian"}, "quota for disk"),
        ("web@shop", web | {"cpus": 4}, "quota for vCPUs"),
        ("web@shop", web | {"cdrom": "debian"}, "quota for disk"),
        ("web@shop/disks/root", {"size_bytes": 4 * GIB}, "quota for disk"),
        ("web@shop/disks/data", {"size_bytes": 2 * GIB, "attached": False}, "quota for disk"),
    ):
        await cloud.refused("ann", "PUT", f"/v1/vms/{path}", body, words)
    spec = (await vms.read_inventory(cloud.client)).vms["web@shop"].spec
    with pytest.raises(vms.QuotaExceeded):
        await vms.create_like(
            cloud.client, spec, "copy@shop", image="ticker", volumes=(), running=False, cloud_init=None
        )
    await cloud.ok("ann", "PUT", "/v1/vms/second@shop", VM)
    await cloud.refused("ann", "PUT", "/v1/vms/third@shop", VM, "quota for VMs")
    await cloud.ok("bob", "PUT", "/v1/vms/third@zebra", VM)

    await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"cpus": 0, "vms": None})
    await cloud.ok("ann", "PUT", "/v1/vms/web@shop", web | {"cpus": 1, "running": True})
    await cloud.refused("root", "PATCH", "/v1/quotas/shop", {"deny_networks": ["user"]}, "not among the allowances")
    await cloud.refused("root", "PATCH", "/v1/quotas/absent", {"cpus": 1}, "there is no project")


@pytest.mark.parametrize("limit", ["quota", "overcommit"])
def test_concurrent_requests_cannot_exceed_a_limit(vm_store: Store, limit: str) -> None:
    async def launch(number: int) -> None:
        async with Client(
            vm_store.endpoints, timeout=DEADLINE_S
        ) as client:  # Requests that share a client would take turns.
            await client.get(records.VMS)
            await ready.wait()
            await vms.launch(client, "debian@default", f"vm{number}@shop", running=False)

    async def test(cloud: Cloud) -> None:
        if limit == "quota":
            await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"disk_bytes": 3 * GIB})
        else:
            await cloud.advertise(total_bytes=GIB)
        results = await asyncio.gather(*map(launch, range(10)), return_exceptions=True)
        assert len((await vms.read_inventory(cloud.client)).vms) == results.count(None) == 3
        assert all(limit in str(error) for error in results if error is not None)

    ready = asyncio.Barrier(10)
    with_cloud(test)(vm_store)


@pytest.mark.extended
@with_cloud
async def test_networks_have_their_own_uplink_addresses_and_trials(cloud: Cloud) -> None:
    router, ovn = {"networks": ["lan"], "address": "203.0.113.17/24"}, LAN | {"backend": "ovn"}
    for user, project in (("ann", "shop"), ("bob", "zebra")):
        await cloud.ok(user, "PUT", f"/v1/networks/lan@{project}", ovn)
        await cloud.ok(user, "PUT", f"/v1/vms/web@{project}", VM | {"network": "lan", "running": False})
        await cloud.refused(user, "PUT", f"/v1/routers/gw@{project}", router, "may not use the address")
        await cloud.ok("root", "PATCH", f"/v1/quotas/{project}", {"allow_addresses": ["203.0.113.16/28"]})
    await cloud.ok("bob", "PUT", "/v1/routers/gw@zebra", router)
    await cloud.refused("ann", "PUT", "/v1/routers/gw@shop", router, "already in use on the uplink")
    await cloud.refused("ann", "PUT", "/v1/routers/gw@shop", router | {"uplink": "admin"}, "")
    await cloud.ok("ann", "PUT", "/v1/routers/gw@shop", router | {"address": "203.0.113.18/24"})
    await cloud.refused(
        "ann", "PUT", "/v1/floating-addresses/f@shop", {"address": "203.0.113.9", "to": "web"}, "may not"
    )

    assert (await cloud.ok("bob", "PUT", "/v1/security-groups/shut@zebra?trial=60", {"members": ["web"]}))["trial_s"]
    assert not (await cloud.ok("ann", "GET", "/v1/topology/status"))["on_trial"]
    await cloud.refused("ann", "POST", "/v1/topology/confirm", None, "no change is awaiting")
    await cloud.ok("ann", "PUT", "/v1/networks/more@shop", {"subnet": "10.0.1.0/24"})
    assert (await cloud.ok("ann", "PUT", "/v1/security-groups/shut@shop?trial=60", {"members": ["web"]}))["trial_s"]
    await cloud.ok("ann", "POST", "/v1/topology/confirm")
    await cloud.refused("bob", "PUT", "/v1/networks/more@zebra", {"subnet": "10.0.1.0/24"}, "unconfirmed")
    await cloud.ok("bob", "POST", "/v1/topology/revert")
    assert list(await cloud.ok("root", "GET", "/v1/security-groups")) == ["shut@shop"]

    await cloud.ok("root", "PUT", "/v1/topology", {"network": {"lan": LAN}})
    assert sorted(await cloud.ok("root", "GET", "/v1/networks")) == ["lan", "lan@shop", "lan@zebra", "more@shop"]


@with_cloud
async def test_a_project_is_deleted_only_when_it_is_empty(cloud: Cloud) -> None:
    async def delete(meanwhile: Callable[[], Awaitable[object]] | None = None) -> None:
        async def release() -> Any:
            txn = await release_project(cloud.client, "shop")
            await meanwhile() if meanwhile else None
            return txn

        await change_iam(cloud.client, "root", "delete", lambda now: plans.delete_project(now, "shop"), release)

    await cloud.ok("root", "PATCH", "/v1/quotas/shop", {"cpus": 4})
    with pytest.raises(plans.IamError, match="still owns the VM web"):
        await delete(lambda: vms.launch(cloud.client, "ticker", "web@shop"))
    await cloud.ok("ann", "PUT", "/v1/networks/lan@shop", LAN)
    await cloud.ok("ann", "DELETE", "/v1/vms/web@shop?force=true&wait=50s")
    with pytest.raises(plans.IamError, match="still owns the network lan"):
        await delete()
    await cloud.ok("ann", "DELETE", "/v1/networks/lan@shop")
    await delete()
    assert not (await cloud.client.get("/plasmacloud/projects/", prefix=True)).kvs
    await cloud.refused("root", "PUT", "/v1/networks/lan@shop", LAN, "there is no project")


def test_quota_commands_set_show_and_validate_limits(vm_store: Store, plasma: Plasma) -> None:
    plasma("kv", "del", "/", "--prefix")
    assert "there is no project" in plasma("quota", "show", "shop").output
    plasma("kv", "put", iam.PROJECTS + "shop", '{"name": "shop"}')
    said = plasma("quota", "set", "shop", "--cpus", "4", "--memory", "1GiB", "--allow-network", "bridge:br0/7").output
    assert re.search(r"shop +0 +0 of 4 .* of 1(\.0)? GiB .* bridge:br0/7", said), said
    plasma("quota", "set", "shop", "--cpus", "unlimited", "--deny-network", "bridge:br0/7")
    limits = json.loads(plasma("quota", "show", "shop", "-o", "json").output)["limits"]
    assert (limits["cpus"], limits["memory_mib"], limits["networks"]) == (None, 1024, [])
    for wrong in ((), ("--cpus", "-1"), ("--allow-network", "user/7"), ("--allow-addresses", "10.0.0.1/24")):
        result = plasma("quota", "set", "shop", *wrong)
        assert result.exit_code in (ExitCode.USAGE, ExitCode.CONFIG), result.output
