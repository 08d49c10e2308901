"""Real OVN over TLS on three hosts: once the cluster is closed, only its current machines reach the databases."""

import asyncio
import re
import shutil
import signal
from unittest.mock import Mock

import pytest
from ovn_hosts import Hosts

from plasmacloud.base import pki
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import SyncClient
from plasmacloud.cluster import records as cluster_records
from plasmacloud.lab.targets.prismnet.machines import GUESTS, site_problem
from plasmacloud.prismnet import credentials, supervisor
from plasmacloud.prismnet.config import HostConfig, tls_flags
from support.memory_store import MemoryClient, asynchronous
from support.wait import DEADLINE_S, wait_until, wait_until_async


@asynchronous
async def test_ovn_gets_a_new_authority_when_the_cluster_closes_and_after_a_machine_is_shut_out(tmp_path, monkeypatch):
    def start(_, config):
        started.put_nowait(config.tls)
        return Mock(run=lambda _: asyncio.Event().wait())

    client, started, machine = MemoryClient(), asyncio.Queue(), TlsFiles.of(tmp_path, "h1")
    tunnel = {"tunnel_address": None, "tunnel_interface": ""}
    config = HostConfig(name="h1", directory=tmp_path, address="", userspace=True, uplinks={}, tls=machine, **tunnel)
    monkeypatch.setattr(supervisor, "_Supervisor", start)
    monkeypatch.setattr(credentials, "_LOOK_S", 0.01)
    monkeypatch.setattr(credentials, "time", clock := Mock(monotonic=Mock(return_value=0)))
    await client.put(credentials.MACHINES + "leaver")
    serving = asyncio.create_task(supervisor.serve(client, config))
    assert await started.get() == machine

    await client.put(credentials.CLOSED)
    authority = (await started.get()).authority.read_text()
    await client.delete(credentials.MACHINES + "leaver")
    await wait_until_async(lambda: clock.monotonic.call_count > 2, "the departure is noticed")
    assert (await credentials.read_credentials(client)).authority == authority, "the leaver could still read a new key"

    clock.monotonic.return_value = 60
    assert (files := await started.get()).authority.read_text() != authority
    assert credentials.HostCredentials(None, tmp_path, machine).files == files, "a host starts without the store"
    serving.cancel()


@pytest.mark.release("scenarios")
@pytest.mark.timeout(400)
def test_user_and_removed_machine_certificates_cannot_reach_the_ovn_databases(tmp_path):
    if problem := site_problem() or (None if shutil.which("busybox") else "there is no busybox"):
        pytest.skip(problem)
    cloud = Hosts(["a", "b"], tmp_path, tmp_path / "logs", closed=False)

    def admitted_by(files):
        def answers(host):
            remote = f"ssl:{cloud.site.address(host)}:6641"
            return cloud.on("h1", "ovsdb-client", "--timeout=3", *tls_flags(files), "list-dbs", remote).returncode == 0

        return sum(map(answers, GUESTS))

    def copy_of_credentials(name):
        (key,) = wait_until(lambda: [*cloud.directory("h1").glob("tls/*/ovn.key")], "h1 has them")
        return TlsFiles.of(shutil.copytree(key.parent, tmp_path / name), "ovn")

    def carries():
        return cloud.on("a", "busybox", "ping", "-c1", "-W1", "10.0.1.3").returncode == 0

    try:
        asyncio.run(cloud.start())
        cloud.settle()
        cloud.enter("create lan --subnet 10.0.1.0/24 --no-wait")
        for port, host in (("a", "h1"), ("b", "h2")):
            cloud.enter(f"port create {port} --network lan --host {host} --no-wait")
        for name, member in cloud.settle().members.items():
            asyncio.run(cloud.site.plug(name, member, "10.0.1.1"))
        wait_until(carries, "a reaches b")
        pki.issue(cloud.plan.founder.pki, "ann", client_only=True)
        person = TlsFiles.of(cloud.plan.founder.pki, "ann")
        wait_until(lambda: admitted_by(person) == 3, "an open cluster works as before")
        switches = [cloud.processes(host, "vswitchd") for host in GUESTS]

        with SyncClient(cloud.endpoints, tls=cloud.tls, timeout=DEADLINE_S) as store:
            leaver = cluster_records.MachineRecord(name="leaver", address="10.77.0.99", key="its key", roles=())
            store.put(credentials.MACHINES + "leaver", cluster_records.encode(leaver))
            store.put(credentials.CLOSED, b"{}")
            first = copy_of_credentials("first")
            wait_until(lambda: admitted_by(first) == 3, "all use the new credentials")
            assert admitted_by(TlsFiles(person.certificate, person.key, first.authority)) == 0

            (outdated,) = cloud.directory("h1").glob("tls/*")
            store.delete(credentials.MACHINES + "leaver")
            wait_until(lambda: not outdated.exists(), "h1 has the next credentials")
            wait_until(lambda: admitted_by(first) == 0, "they are replaced")
            second = copy_of_credentials("second")
            wait_until(lambda: admitted_by(second) == 3, "all use the next ones")
            assert admitted_by(TlsFiles(first.certificate, first.key, second.authority)) == 0

        cloud.enter("group create closed --member b --allow tcp/22 --no-wait")
        wait_until(lambda: not carries(), "a change reaches the switches")
        cloud.enter("group delete closed --no-wait")
        wait_until(carries, "a reaches b again")
        assert [cloud.processes(host, "vswitchd") for host in GUESTS] == switches

        for host in GUESTS:
            asyncio.run(cloud.stop_role(host, "store"))
        asyncio.run(cloud.stop_role("h3", "network", signal.SIGTERM))
        cloud.servers["h3"].allow_restarts()  # Its store member alone has no quorum.
        wait_until(lambda: admitted_by(second) == 3, "a host starts without the store")
    finally:
        cloud.close()
    # uvloop logs a traceback of its own when a peer resets a connection during a TLS handshake.
    own_traceback = re.compile(r'File ".*plasmacloud/')
    for log in (tmp_path / "logs").iterdir():
        if found := own_traceback.search(text := log.read_text()):
            pytest.fail(f"{log.name} has a traceback:\n{text[max(0, found.start() - 300) :][:4000]}")
