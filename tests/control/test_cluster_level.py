"""The cluster's release level on a real store, with the records that the services write."""

import asyncio
import json
from unittest import mock

import msgspec
import pytest
from client_calls import run_with_client

from plasmacloud import __version__
from plasmacloud.base import release_levels
from plasmacloud.base.release_levels import (
    FEATURE_LEVELS,
    LEVEL,
    PREVIOUS_LEVEL,
    LevelError,
    encode_registration,
    level_of,
    release_of,
)
from plasmacloud.base.store_keys import MAINTENANCE
from plasmacloud.client.calls import refusal
from plasmacloud.cluster import records as machines
from plasmacloud.common.http_api import discovery
from plasmacloud.common.network_model import records as networks
from plasmacloud.control import cluster_level
from plasmacloud.control.cluster_level import LEVEL_KEY, advance, check_release, read_level, set_hold
from plasmacloud.flaredb import records as metrics
from plasmacloud.lightningstor import records as objects
from plasmacloud.rpc.status import RpcError, StatusCode
from plasmacloud.vmc.model import records as vms
from plasmacloud.vmc.model.storage_records import DIRECTORIES
from support.races import each_race
from support.wait import DEADLINE_S

PREVIOUS = release_of(PREVIOUS_LEVEL)
HOST = vms.HostRecord(name="n2", incarnation="i", boot_id="b", accelerator="tcg", qemu="7", cpus=1, memory_mib=1)
SERVERS = {
    "machine": (
        {machines.MACHINES + "n2": machines.MachineRecord(name="n2", address="a", key="k", roles=())},
        {machines.ALIVE + "n2": machines.MachineStatus(name="n2", program="", url="")},
    ),
    "host": ({vms.HOSTS + "n2": HOST}, {vms.ALIVE + "n2": vms.HostLease(incarnation="i")}),
    "empty storage server": (
        {DIRECTORIES + "n2:/pool": vms.Drain()},
        {vms.SERVERS + "p/s": vms.DiskServer(name="s", pool="p", address="a:1", host="n2")},
    ),
    "replica": (
        {vms.COPIES + "d": vms.Copies(vm="v", uuid="u", pool="p", epoch=1, server="n2")},
        {vms.SERVERS + "p/n2": vms.DiskServer(name="n2", pool="p", address="a:1", host="n2")},
    ),
    "network": ({networks.HOSTS + "n2": networks.Host("a", "a")}, {networks.STATUS + "n2": networks.HostStatus({})}),
    "objects": (
        {objects.DISKS + "d": objects.ObjectDisk(id="d", server="n2", path="/", size_bytes=1)},
        {objects.SERVERS + "n2": objects.ObjectServer(name="n2", url="", peer="", free_bytes={})},
    ),
    "metrics": (
        {metrics.KNOWN + "n2": metrics.KnownStore(id=7, path="/", identity="i")},
        {metrics.STORES + "7": metrics.MetricsStore(id=7, name="n2")},
    ),
}
"""By kind of server: the records that outlive it, and those on its lease."""


@pytest.fixture
def run(store):
    with store.client() as client:
        client.delete("/plasmacloud/", prefix=True)
    return lambda scenario: run_with_client(store, scenario)


def as_previous_release(record):
    return encode_registration(record, PREVIOUS_LEVEL)


async def start(client, kind, encode=encode_registration):
    """Register a server and return its lease."""
    lease = (await client.lease_grant(600)).id
    for records, attached in zip(SERVERS[kind], (0, lease), strict=True):
        for key, record in records.items():
            await client.put(key, encode(record), lease=attached)
    return lease


def test_the_level_is_that_of_this_release():
    assert level_of(__version__) == LEVEL


def test_no_feature_waits_for_a_level_that_is_always_in_force():
    assert set(FEATURE_LEVELS.values()) <= {LEVEL}


def test_the_levels_continue_across_a_major_release(monkeypatch):
    assert [level_of(each) - LEVEL for each in ("1.0.0", "1.1.0", "2.0.0")] == [1, 2, 2]
    monkeypatch.setattr(release_levels, "_FIRST_LEVELS", (0, 9))
    for level, release in enumerate(["0.8.0", "1.0.0", "1.1.0"], 8):
        assert (level_of(release), release_of(level)) == (level, release)


@pytest.mark.parametrize("kind", SERVERS)
def test_the_level_waits_for_an_old_server_even_while_it_is_offline(run, kind):
    async def scenario(client):
        lease = await start(client, kind, as_previous_release)
        await check_release(client)
        assert (await advance(client, without=["n2"])).obstacle.endswith(f": n2 ({PREVIOUS})")
        await client.lease_revoke(lease)
        assert (await advance(client)).obstacle.endswith(": n2 (offline)")
        assert await read_level(client) == PREVIOUS_LEVEL
        lease = await start(client, kind)
        assert (await advance(client)).level == await read_level(client) == LEVEL
        await client.lease_revoke(lease)
        assert not (await advance(client)).obstacle

    run(scenario)


def test_the_announcement_of_an_old_api_server_delays_the_level_but_no_start(run):
    async def scenario(client):
        await client.put(f"{discovery.PREFIX}api/http://a", "http://a", lease=(await client.lease_grant(600)).id)
        assert (await advance(client)).obstacle.endswith(": http://a (0.4.0 or earlier)")
        await asyncio.wait_for(check_release(client), DEADLINE_S)
        async with discovery.announced(client, "api", "http://a"):
            assert (await advance(client)).level == LEVEL

    run(scenario)


def test_a_hold_and_the_maintenance_lock_each_keep_the_level(run):
    async def scenario(client):
        await start(client, "machine")
        assert (await set_hold(client, True)).level == PREVIOUS_LEVEL
        async with client.lock(machines.MAINTENANCE):
            assert (await set_hold(client, False)).level == PREVIOUS_LEVEL
        assert (await advance(client)).level == (await set_hold(client, True)).level == LEVEL

    run(scenario)


def test_an_operator_can_give_up_an_offline_machine(run):
    async def scenario(client):
        await client.lease_revoke(await start(client, "metrics"))
        assert (await advance(client, without=["n2"])).level == LEVEL

    run(scenario)


def test_the_metrics_store_of_a_removed_machine_counts_until_its_replicas_have_moved(run):
    def tenant(store):
        member = 1 << metrics.STORE_BITS | store
        region = metrics.Region(id=1, first=0, end=1, founders=(), members=(member,))
        return msgspec.json.encode(metrics.Tenant(name="t", regions=(region,)))

    async def scenario(client):
        await start(client, "machine")
        await client.put(metrics.KNOWN + "n9", msgspec.json.encode(metrics.KnownStore(id=9, path="/", identity="i")))
        await client.put(metrics.TENANTS + "t", tenant(9))
        assert (await advance(client)).obstacle.endswith(": n9 (offline)")
        await client.put(metrics.TENANTS + "t", tenant(7))
        assert (await advance(client)).level == LEVEL

    run(scenario)


@pytest.mark.parametrize("obstacle", [*SERVERS, cluster_level.HOLD_KEY, MAINTENANCE + "/1"])
def test_an_old_server_a_hold_or_a_lock_that_appears_during_the_rise_prevents_it(run, obstacle):
    async def scenario(client):
        def rival():
            return start(client, obstacle, as_previous_release) if obstacle in SERVERS else client.put(obstacle)

        for race in each_race():
            await client.delete("/plasmacloud/", prefix=True)
            with race.against(client, rival):
                status = await advance(client)
            assert status.level == await read_level(client) == (PREVIOUS_LEVEL if race.has_rival_run else LEVEL)

    run(scenario)


@pytest.mark.parametrize("stored", ["2", "4", "damaged"])
def test_a_cluster_that_has_skipped_a_release_is_at_the_previous_level_and_rises_from_there(run, stored):
    async def scenario(client):
        await client.put(LEVEL_KEY, stored)
        assert await read_level(client) == PREVIOUS_LEVEL
        assert (await advance(client)).level == LEVEL

    run(scenario)


def test_a_store_user_that_may_not_read_the_level_gets_the_previous_one(monkeypatch):
    monkeypatch.setitem(FEATURE_LEVELS, "format", LEVEL)
    denied = mock.AsyncMock(side_effect=refusal(RpcError(StatusCode.PERMISSION_DENIED, "permission denied")))
    client = mock.Mock(get=denied, txn=denied)
    assert asyncio.run(read_level(client)) == PREVIOUS_LEVEL
    asyncio.run(check_release(client))
    with pytest.raises(LevelError) as refused:
        asyncio.run(cluster_level.require(client, "format"))
    assert cluster_level.PREFIX in refused.value.hint


def test_a_new_setting_is_refused_with_the_machines_that_lag(run, monkeypatch):
    monkeypatch.setitem(FEATURE_LEVELS, "firmware", LEVEL)

    async def scenario(client):
        await start(client, "host", as_previous_release)
        with pytest.raises(LevelError, match=rf"firmware needs release level {LEVEL}, .*n2 \({PREVIOUS}\)"):
            await cluster_level.require(client, "firmware")
        await start(client, "host")
        await cluster_level.require(client, "firmware")

    run(scenario)


def test_a_server_refuses_a_cluster_with_a_higher_level(run):
    async def scenario(client):
        await client.put(LEVEL_KEY, str(LEVEL + 1))
        with pytest.raises(LevelError, match="too old"):
            await check_release(client)
        assert (await advance(client)).level == LEVEL + 1

    run(scenario)


def test_a_server_refuses_a_running_peer_of_0_4_but_outwaits_a_stopped_one(run, monkeypatch):
    key, record = objects.SERVERS + "n2", json.dumps({"name": "n2"})

    async def scenario(client):
        await client.put(key, record, lease=(await client.lease_grant(2)).id)
        await check_release(client)
        assert not (await client.get(key)).kvs
        await client.put(key, record, lease=(await client.lease_grant(600)).id)
        monkeypatch.setattr(cluster_level, "_EXPIRY_MARGIN_S", -600)
        with pytest.raises(LevelError, match=r"cannot run beside n2 \(0.4.0 or earlier\)") as refused:
            await check_release(client)
        assert f"to {PREVIOUS} first" in refused.value.hint

    run(scenario)
