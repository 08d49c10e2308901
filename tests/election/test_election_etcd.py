"""The same elector on leases: real etcd, and ChainFire. A store without leases is refused."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from contest import EXPIRING, contend, contest, new_election, run

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.client import Client, Txn, put
from plasmacloud.election.backend import open_backend
from plasmacloud.election.errors import NoLeases
from plasmacloud.election.etcd_keys import epoch_name, fence
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.server.probe_etcd import EtcdProbe
from plasmacloud.election.timers import Timers
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from support.store import ChainFire, Etcd
from support.wait import DEADLINE_S, wait_until_async


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Etcd(tmp_path_factory.mktemp("etcd")) as store:
        over = threading.Event()
        supervisor = threading.Thread(target=_supervise, args=(store.nodes[0].process, over))
        supervisor.start()
        yield f"etcd://{store.address}"
        over.set()
        supervisor.join(DEADLINE_S)


def _supervise(server: ManagedProcess, over: threading.Event) -> None:
    """Restart etcd when it exits, as a service manager would.

    etcd 3.5.1 panics if a lease is revoked during a transaction that attaches a key to it.
    """
    while not over.wait(0.1):
        if server.returncode is not None:
            server.start()


def test_a_resigning_leader_is_succeeded_in_the_next_epoch(etcd: str) -> None:
    async def main() -> None:
        async with contest(etcd, "a", "b", election=new_election()) as (a, b):
            assert a.candidate.leadership.epoch == Epoch(0, 1)
            await wait_until_async(lambda: b.candidate.leadership.leader_id == "a", "b sees who leads")
            assert await a.candidate.resign(60.0)
            assert not a.leads
            await wait_until_async(lambda: b.leads, "b leads")
            assert b.candidate.leadership.epoch == Epoch(0, 2)
            await wait_until_async(lambda: a.candidate.leadership.leader_id == "b", "a sees who leads")

    run(main())


@pytest.mark.release("third-party")
def test_a_dead_leader_is_succeeded_when_its_lease_expires(etcd: str) -> None:
    async def main() -> None:
        async with contest(etcd, "a", "b", election=new_election(), timers=EXPIRING) as (a, b):
            await a.end()
            await wait_until_async(lambda: b.leads, "b leads")
            assert b.candidate.leadership.epoch == Epoch(0, 2)

    run(main())


def test_a_revoked_lease_ends_the_leadership(etcd: str) -> None:
    async def main() -> None:
        election = new_election()
        async with contest(etcd, "a", election=election) as (a,), Client([etcd.removeprefix("etcd://")]) as client:
            held = (await client.get(f"/plasmacloud/election/{election}/lock")).kvs[0]
            await client.lease_revoke(held.lease)
            await wait_until_async(lambda: a.has_stepped_down, "a steps down")
            await wait_until_async(lambda: a.leads, "a leads again")
            assert a.candidate.leadership.epoch == Epoch(0, 2)

    run(main())


def test_a_guarded_transaction_of_an_earlier_epoch_is_refused(etcd: str) -> None:
    async def main() -> None:
        election = new_election()
        async with contest(etcd, "a", "b", election=election) as (a, b), Client([etcd[7:]]) as client:
            stale = a.candidate.leadership.epoch
            assert stale is not None
            first = await client.txn(Txn().when(fence(election, stale)).then(put(f"{election}/job", "a")))
            await a.candidate.resign(60.0)
            await wait_until_async(lambda: b.leads, "b leads")
            late = await client.txn(Txn().when(fence(election, stale)).then(put(f"{election}/job", "late")))
            assert (first.succeeded, late.succeeded) == (True, False)
            assert (await client.get(f"{election}/job")).kvs[0].value == b"a"

    run(main())


def test_a_dead_leader_is_succeeded_on_chainfire_too(tmp_path: Path) -> None:
    async def main(url: str) -> None:
        async with contest(url, "a", "b", election=new_election(), timers=EXPIRING) as (a, b):
            await a.end()
            await wait_until_async(lambda: b.leads, "b leads after the lease of a has expired")
            assert b.candidate.leadership.epoch == Epoch(0, 2)

    with ChainFire(tmp_path) as store:
        run(main(f"etcd://{store.address}"))


def test_a_store_without_leases_is_refused() -> None:
    async def main() -> None:
        server = Server(ServiceTable())  # it knows no method at all
        host, port = await server.start("127.0.0.1", 0)
        try:
            candidate = open_backend(f"etcd://{host}:{port}", node_id="a", election="e")
            with pytest.raises(NoLeases, match="does not support leases"):
                await candidate.run()
        finally:
            await server.close(0.0)

    run(main())


def test_an_unreachable_store_is_reported_and_retried() -> None:
    async def main() -> None:
        (port,) = free_ports(1)
        contender = contend(f"etcd://127.0.0.1:{port}", "a", "e", Timers(connect_timeout=0.5))
        await wait_until_async(lambda: contender.candidate.problem, "the problem is known")
        assert "cannot be reached" in contender.candidate.problem
        await contender.candidate.stop()
        await contender.running

    run(main())


def test_a_probe_key_does_not_touch_a_nested_election_and_old_values_stay_readable(etcd: str) -> None:
    async def main() -> None:
        outer = new_election()
        probe = EtcdProbe(etcd, outer)
        async with probe._client as client:
            for election in (outer, f"{outer}/probe"):
                await client.put(epoch_name(election), "n1")
            assert await probe.get("epoch") is None
            assert await probe.put("epoch", "new", Epoch(0, 1)) == await probe.get("epoch")
            assert (await client.txn(Txn().when(fence(f"{outer}/probe", Epoch(0, 1))))).succeeded
            await client.put(f"/plasmacloud/election/{outer}/probe/lock", '{"value": "old", "epoch": "0.1"}')
            assert (await probe.get("lock")).value == "old"

    run(main())
