"""A host publishes its record only while it owns its name, and serves Ceph's images only to authenticated clients."""

import asyncio
from unittest import mock

import pytest
from virtual_cloud import Guarded, VirtualCloud, edit, erase, write

from plasmacloud.vmc.host.agent.registration import Registration
from plasmacloud.vmc.host.ceph import pool_process
from plasmacloud.vmc.host.config import AgentConfig, HostConfig, StoreConfig
from plasmacloud.vmc.model.ceph_pools import CEPH_POOLS, CephPool
from plasmacloud.vmc.model.records import ALIVE, HOSTS, HostLease
from support.virtual_time import in_virtual_time, running


@pytest.fixture
def host(tmp_path):
    store = StoreConfig(endpoints=())
    return HostConfig(name="h1", data_dir=str(tmp_path), store=store, console="h1:1", cpus=1, memory_mib=1024, tls=True)


@pytest.fixture
def registration_in(host, monkeypatch):
    monkeypatch.setattr(f"{Registration.__module__}.tunnel_address", lambda *_: "")
    monkeypatch.setattr(f"{Registration.__module__}.host_features", tuple)
    config = AgentConfig(host=host, incarnation="own", accelerator="tcg", console_fd=-1, log_fd=-1)
    qemu = mock.Mock(current=(mock.Mock(version=()), (), mock.Mock(models=(), flags=(), implied_flags=())))
    reach = mock.Mock(changed=asyncio.Event(), answers=dict)
    return lambda cloud: Registration(config, qemu, cloud, "", reach, bool)


@in_virtual_time
async def test_a_host_is_registered_only_while_its_keeper_holds_the_lease(registration_in):
    async def register(cloud):
        async with running(registration_in(cloud).run()):
            await asyncio.sleep(0.1)

    await Guarded(
        register,
        lambda cloud: cloud.keys(HOSTS),
        (write(ALIVE + "h1", HostLease(incarnation="own")),),
        until_commit={"an expiry": erase(ALIVE + "h1"), "a namesake": edit(ALIVE + "h1", incarnation="other")},
    ).check()


@in_virtual_time
async def test_with_tls_the_image_port_of_a_ceph_pool_requires_a_client_certificate(host):
    key, config = CEPH_POOLS + "ceph", CephPool(name="ceph", ceph_pool="vms", user="me", key="key", options={})
    stubs = {name: mock.Mock() for name in ("Ceph", "ServerTls", "find_qemu", "check_qemu")}
    with mock.patch.multiple(pool_process, serve=(serve := mock.AsyncMock()), **stubs):
        await pool_process.run(host, VirtualCloud(write(key, config)), key, "127.0.0.1")
        assert serve.call_args.args[0]().server_tls is not None
    assert stubs["ServerTls"].call_args.kwargs["require_client"]
