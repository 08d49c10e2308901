"""A host's lease counts for the status only once it has been renewed under the store's current leader."""

import asyncio
import contextlib

import pytest
from client_calls import repeat_until_known

from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.identity.actor import UNRESTRICTED
from plasmacloud.operations.api.state_reader import read_state
from plasmacloud.operations.health import snapshot_watcher
from plasmacloud.operations.health.snapshot_watcher import follow, read_snapshot
from plasmacloud.vmc.host.config import StoreConfig
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.model import lease_terms
from plasmacloud.vmc.model.lease_terms import LEASE_TERMS, Term, record_term, unrenewed_hosts
from plasmacloud.vmc.model.records import ALIVE, HOSTS, HostLease, HostRecord, encode_record
from support.memory_store import VirtualClient
from support.store import ChainFire, Etcd
from support.virtual_time import in_virtual_time
from support.wait import DEADLINE_S


@pytest.mark.parametrize(
    ("renewed", "counts"), [(b"[7,5]", True), (b"[7,6]", True), (b"[7,4]", False), (b"[8,9]", False), (b"?", True)]
)
def test_a_renewal_counts_from_the_current_term_of_the_same_store(renewed, counts):
    stored = KeyValue(f"{LEASE_TERMS}h1".encode(), renewed, 1, 1, version=1, lease=1)
    assert unrenewed_hosts([stored], Term(7, 5)) == (set() if counts else {"h1"})


@pytest.mark.parametrize(("without_leader_s", "counts"), [(2, True), (60, False)])
@in_virtual_time
async def test_a_watcher_bridges_an_election_but_not_a_power_cut(without_leader_s, counts):
    client = VirtualClient({ALIVE + "h1": HostLease(incarnation="1"), LEASE_TERMS + "h1": Term(7, 5)})
    async with client.mirror(snapshot_watcher.PREFIXES) as mirror:
        watcher = snapshot_watcher.SnapshotWatcher(client, mirror)
        watcher.note_term(Term(7, 5))
        await asyncio.sleep(without_leader_s)
        watcher.note_term(Term(7, 6))
        assert (ALIVE + "h1" in watcher.view) is counts
        watcher.current()
        await asyncio.sleep(10)
        watcher.note_term(Term(7, 6))
        assert ALIVE + "h1" not in watcher.view
        assert await watcher.changed(1) is counts


@pytest.mark.parametrize(("offline", "waits"), [({"h1"}, False), (set(), True), ({"h1", "h2", "h3"}, True)])
@in_virtual_time
async def test_after_an_election_a_host_that_is_off_the_network_is_not_awaited(monkeypatch, offline, waits):
    async def is_reachable(address):
        return address.host not in offline

    monkeypatch.setattr(lease_terms, "is_reachable", is_reachable)
    monkeypatch.setattr(lease_terms, "unrenewed_hosts", lambda *_: {"h1"})
    same = {"incarnation": "1", "boot_id": "", "accelerator": "tcg", "qemu": "7.2", "cpus": 1, "memory_mib": 1}
    client = VirtualClient({HOSTS + it: HostRecord(name=it, console=f"{it}:7390", **same) for it in ("h1", "h2", "h3")})
    began_s = asyncio.get_running_loop().time()
    assert (await lease_terms.wait_for_renewals(client))[1] == {"h1"}
    assert asyncio.get_running_loop().time() - began_s == pytest.approx(3 * waits, abs=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ChainFire, Etcd])
def test_after_a_restart_of_the_store_only_renewed_leases_count(kind, tmp_path):
    async def alive(client):
        snapshot, state = await asyncio.gather(read_snapshot(client), read_state(client, UNRESTRICTED, ["health"]))
        hosts = {name for name, host in snapshot.inventory.hosts.items() if host.lease}
        assert hosts == {it.key.removeprefix(ALIVE) for it in state.records if it.key.startswith(ALIVE)}
        return hosts

    async def main(store):
        async with Client(store.endpoints, timeout=DEADLINE_S) as client:

            async def recorded_term():
                with contextlib.suppress(ClientError):
                    return (stored := (await client.get(LEASE_TERMS + "live")).first) and stored.value

            for host in ("off", "released"):  # The keeper of an earlier release records no term.
                lease = await client.lease_grant(600)
                await repeat_until_known(
                    lambda: client.put(ALIVE + host, encode_record(HostLease(incarnation="1")), lease=lease.id)  # noqa: B023
                )
                if host == "off":
                    assert await record_term(
                        client, host, lease.id, Term(lease.header.cluster_id, lease.header.raft_term)
                    )
            before = await wait_until(recorded_term, DEADLINE_S, 0.1)
            assert before
            assert await alive(client) == {"live", "off", "released"}
            async with follow(client) as watcher:
                store.kill(*store.nodes)
                await asyncio.to_thread(store.start)

                async def has_renewed():
                    return await recorded_term() not in (None, before)

                async def is_hidden():
                    return ALIVE + "off" not in watcher.view

                assert await wait_until(has_renewed, DEADLINE_S, 0.1)
                assert await alive(client) == {"live", "released"}
                assert await wait_until(is_hidden, DEADLINE_S, 0.1)
            assert (await client.get(ALIVE + "off")).count == 1, "the controller still sees the lease"

    with kind(tmp_path) as store:
        holder = LeaseHolder("live", "1", "", StoreConfig(endpoints=tuple(store.endpoints)), 600)
        holder.start()
        try:
            asyncio.run(main(store))
        finally:
            holder.give_back()
