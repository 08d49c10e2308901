"""Leases: granted, kept alive over whichever member answers, lost in time, revoked at the end."""

import asyncio

import pytest
from client_calls import current_member, run_with_client

from plasmacloud.client import Client, LeaseNotFound, boottime_s
from support.store import Store
from support.wait import DEADLINE_S, wait_until_async

TTL_S = 4


def test_a_lease_is_granted_renewed_and_revoked(store: Store) -> None:
    async def work(client: Client) -> None:
        granted = await client.lease_grant(60)
        await client.put("by-hand/key", "value", lease=granted.id)
        assert granted.ttl_s == 60
        assert (await client.lease_keep_alive(granted.id)).ttl_s == 60
        left = await client.lease_time_to_live(granted.id, keys=True)
        assert (left.granted_ttl_s, left.keys) == (60, (b"by-hand/key",))
        assert granted.id in await client.leases()

        await client.lease_revoke(granted.id)
        assert not (await client.get("by-hand/key")).kvs
        for call in (client.lease_revoke, client.lease_keep_alive, client.lease_time_to_live):
            with pytest.raises(LeaseNotFound):
                await call(granted.id)

    run_with_client(store, work)


def test_a_lease_can_be_granted_with_a_chosen_id(store: Store) -> None:
    async def work(client: Client) -> None:
        assert (await client.lease_grant(60, lease_id=0x1234)).id == 0x1234
        await client.lease_revoke(0x1234)

    run_with_client(store, work)


def test_a_held_lease_outlives_its_ttl_and_ends_with_its_block(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.lease(TTL_S) as lease:
            await client.put("held/key", "here", lease=lease.id)
            first = lease.valid_until()

            async def renewed_past_the_first_ttl() -> bool:
                return boottime_s() > first

            await wait_until_async(renewed_past_the_first_ttl, "time passes")
            assert not lease.lost.is_set()
            assert lease.valid_until() > first
            assert (await client.get("held/key")).kvs
        assert lease.lost.is_set()
        assert not (await client.get("held/key")).kvs

    run_with_client(store, work)


def test_an_externally_revoked_lease_sets_the_lost_event(store: Store) -> None:
    async def work(client: Client) -> None:
        async with client.lease(3600, renew_every_s=0.1) as lease:
            await client.lease_revoke(lease.id)
            await asyncio.wait_for(lease.lost.wait(), DEADLINE_S)

    run_with_client(store, work)


def test_a_frozen_member_does_not_cost_the_lease(cluster: Store) -> None:
    """The member that receives the renewals stops answering."""

    async def work(client: Client) -> None:
        async with client.lease(2 * TTL_S) as lease:
            await client.put("frozen/key", "here", lease=lease.id)
            cluster.freeze(cluster.node_at(current_member(client)))
            end = boottime_s() + 2 * TTL_S

            async def a_whole_ttl_has_passed() -> bool:
                assert not lease.lost.is_set()
                return boottime_s() > end

            await wait_until_async(a_whole_ttl_has_passed, "time passes")
            assert (await client.get("frozen/key")).kvs

    run_with_client(cluster, work)


def test_a_partitioned_holder_considers_its_lease_lost_before_it_expires(cluster: Store) -> None:
    """The holder is cut off: it knows one member only, and that one freezes."""
    holders, other = cluster.endpoints[0], cluster.endpoints[1]

    async def work(client: Client) -> None:
        async with Client([other]) as witness, client.lease(TTL_S) as lease:
            await client.put("cut-off/key", "here", lease=lease.id)
            cluster.freeze(cluster.node_at(holders))
            while not lease.lost.is_set():
                there = (await witness.get("cut-off/key", timeout=DEADLINE_S)).kvs
                assert there or lease.lost.is_set() or boottime_s() >= lease.valid_until()
                await asyncio.sleep(0.02)
            assert boottime_s() >= lease.valid_until()

            async def gone() -> bool:
                return not (await witness.get("cut-off/key", timeout=DEADLINE_S)).kvs

            await wait_until_async(gone, "the store ends the lease")

    run_with_client(cluster, work, endpoints=[holders])
