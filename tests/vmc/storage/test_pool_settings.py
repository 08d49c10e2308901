"""A pool's replica count is stored once, so the server that happens to advertise the pool does not decide it."""

import asyncio
import contextlib

import pytest
from virtual_cloud import VirtualClient

from plasmacloud.base.problems import Problem
from plasmacloud.base.release_levels import LEVEL
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.vmc.model.pool_settings import POOL_SETTINGS, SharedSettings, initial_settings
from plasmacloud.vmc.model.records import POOLS, VMS, VmSpec
from plasmacloud.vmc.model.storage_records import DiskServer, PoolRecord
from plasmacloud.vmc.service.pool_settings import PoolPatch, change_pool
from plasmacloud.vmc.service.vms import NoSuchPool
from plasmacloud.vmc.storage.builtin.server.registration import Registration
from plasmacloud.vmc.storage.builtin.settings import PoolSettings
from plasmacloud.vmc.storage.shared import workers
from support.virtual_time import in_virtual_time, running


@pytest.fixture
def serving(tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "spawn", lambda job: job())

    @contextlib.asynccontextmanager
    async def serving(client, name, **flags):
        own = DiskServer(name=name, pool="default", address=f"{name}:1")
        registration = Registration(client, own, tmp_path, PoolSettings(**flags), lambda: own)
        async with client.mirror([POOL_SETTINGS]) as registration.mirror, running(registration.run()):
            await asyncio.sleep(10)
            yield

    return serving


@pytest.mark.parametrize(
    ("first", "later", "expected"), [(3, None, 3), (3, 1, 3), (None, 1, 2), (None, 3, 3), (1, None, 1), (2, 3, 2)]
)
@in_virtual_time
async def test_a_later_server_can_only_raise_the_default(serving, first, later, expected):
    async with serving(client := VirtualClient(), "a", replicas=first):
        assert client.read(POOLS + "default")["replicas"] == (first or 2)
    async with serving(client, "b", replicas=later):
        pool = client.read(POOLS + "default")
        assert (pool["address"], pool["replicas"]) == ("b:1", expected)


def test_an_upgraded_pool_keeps_its_replicas():
    advertised = PoolRecord(name="default", address="old:1", replicas=3)
    assert [initial_settings(SharedSettings(replicas=own), advertised).replicas for own in (None, 1)] == [3, 3]


@in_virtual_time
async def test_a_change_reaches_the_running_pool_and_fewer_replicas_need_confirmation(serving):
    client = VirtualClient({VMS + "db": VmSpec(name="db", uuid="1", image="")})
    await client.put(LEVEL_KEY, str(LEVEL))
    with pytest.raises(NoSuchPool):
        await change_pool(client, "default", PoolPatch(replicas=3))
    async with serving(client, "a", overcommit=5.0):
        await change_pool(client, "default", PoolPatch(replicas=3))
        with pytest.raises(Problem, match="all but 2 of the replicas of 1 VM"):
            await change_pool(client, "default", PoolPatch(replicas=2))
        await asyncio.sleep(10)
        assert [client.read(POOLS + "default")[it] for it in ("replicas", "overcommit")] == [3, 5.0]
        assert (await change_pool(client, "default", PoolPatch(replicas=2), yes=True)).replicas == 2
