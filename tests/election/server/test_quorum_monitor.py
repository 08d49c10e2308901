"""The quorum monitor on a real PostgreSQL: stopped, frozen, a standby, read-only, with and without its replicas."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from contest import new_server, url_of

from plasmacloud.election.leadership import Leadership, Role
from plasmacloud.election.server.quorum import Health, Limits
from plasmacloud.election.server.quorum_monitor import QuorumMonitorConfig
from plasmacloud.election.server.quorum_postgres import PostgresMonitor
from plasmacloud.postgres import PostgresServer, StopMode
from plasmacloud.postgres.standby import copy_from, promote, require_synchronous, standby_name
from support.wait import DEADLINE_S, wait_until_async


@asynccontextmanager
async def watching(
    server: PostgresServer, node: str = "n1", timeout_s: float = 20.0, **limits: int | float
) -> AsyncIterator[PostgresMonitor]:
    """Run a monitor. Only a test in which probes must time out needs a short `timeout_s`."""
    config = QuorumMonitorConfig(
        backend=url_of(server),
        election="watched",
        node_id=node,
        advertise="http://127.0.0.1:1",
        limits=Limits(**{"lost_after_s": DEADLINE_S, **limits}),
        interval_s=0.05,
        timeout_s=timeout_s,
        connect_timeout_s=max(2.0, timeout_s),
    )
    watch = PostgresMonitor(config, leadership=lambda: Leadership(node_id=node, role=Role.FOLLOWER))
    task = asyncio.get_running_loop().create_task(watch.run())
    try:
        yield watch
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def wait_for_health(watch: PostgresMonitor, health: Health) -> None:
    await wait_until_async(
        lambda: watch.judge.verdict.health is health, str(health), explain=lambda: watch.judge.verdict
    )


def run(directory: Path, scenario: "object", **settings: str) -> None:
    """Run the scenario with a new PostgreSQL server."""

    async def main() -> None:
        server = new_server(directory, **settings)
        try:
            await server.create()
            await server.start()
            await asyncio.wait_for(scenario(server), DEADLINE_S)  # type: ignore[operator]
        finally:
            server.end()

    asyncio.run(main())


def test_lost_when_postgresql_stops_and_healthy_when_it_returns(tmp_path: Path) -> None:
    async def scenario(server: PostgresServer) -> None:
        async with watching(server) as watch:
            await wait_for_health(watch, Health.HEALTHY)
            for mode in (StopMode.FAST, StopMode.IMMEDIATE):
                await server.stop(mode)
                await wait_for_health(watch, Health.LOST)
                assert not watch.judge.verdict.write_ready
                await server.start()
                await wait_for_health(watch, Health.HEALTHY)
            await server.kill()
            await wait_for_health(watch, Health.LOST)
            assert watch.unwritten > 0
            await server.start()
            await wait_for_health(watch, Health.HEALTHY)
            await wait_until_async(lambda: not watch.unwritten)
            watch._unwritten.append(watch.transitions[-1])  # as if the acknowledgement of its commit had been lost
            await wait_until_async(lambda: not watch.unwritten)
        rows = await server.fetch("SELECT from_health, to_health, reason FROM quorum_transitions ORDER BY id")
        assert [row[:2] for row in rows] == [("lost", "healthy"), *[("healthy", "lost"), ("lost", "healthy")] * 3]

    run(tmp_path, scenario)


def test_a_frozen_server_is_degraded_then_lost_and_never_hangs_the_monitor(tmp_path: Path) -> None:
    async def scenario(server: PostgresServer) -> None:
        async with watching(server, timeout_s=1.0, lost_after_s=1.0) as watch:
            await wait_for_health(watch, Health.HEALTHY)
            watch.transitions.clear()  # With these timers, a busy machine causes transitions of its own.
            server.freeze()
            try:
                await wait_for_health(watch, Health.LOST)
            finally:
                server.thaw()
            await wait_for_health(watch, Health.HEALTHY)
            path = [(t.before, t.after) for t in watch.transitions]
            assert path[:3] == [
                (Health.HEALTHY, Health.DEGRADED),
                (Health.DEGRADED, Health.LOST),
                (Health.LOST, Health.HEALTHY),
            ] or path[:2] == [(Health.HEALTHY, Health.LOST), (Health.LOST, Health.HEALTHY)]

    run(tmp_path, scenario)


def test_a_terminated_session_does_not_change_the_health(tmp_path: Path) -> None:
    async def scenario(server: PostgresServer) -> None:
        async with watching(server) as watch:
            await wait_for_health(watch, Health.HEALTHY)
            end_session = (
                f"SELECT pg_terminate_backend(pid, {DEADLINE_S * 1000:.0f}) FROM pg_stat_activity "
                "WHERE application_name = 'plasma-quorum watched n1'"
            )
            for _ in range(5):
                assert [row[0] for row in await server.fetch(end_session)] == [True]
                await watch.next_probe()  # This probe may have had its answer before the session ended.
                await watch.next_probe()
            assert len(watch.transitions) == 1

    run(tmp_path, scenario)


def test_a_read_only_database_is_lost_and_readable(tmp_path: Path) -> None:
    async def scenario(server: PostgresServer) -> None:
        async with watching(server) as watch:
            await wait_for_health(watch, Health.HEALTHY)
            await server.execute("ALTER SYSTEM SET default_transaction_read_only = on")
            await server.execute("SELECT pg_reload_conf()")
            await wait_for_health(watch, Health.LOST)
            assert "default_transaction_read_only is on" in watch.judge.verdict.reasons[0]
            assert watch.judge.verdict.read_ready

    run(tmp_path, scenario)


def test_a_logical_subscriber_does_not_count_as_a_replica(tmp_path: Path) -> None:
    """A subscriber can confirm synchronous commits, but it is not a failover target."""

    async def scenario(publisher: PostgresServer) -> None:
        subscriber = new_server(tmp_path, "subscriber")
        try:
            await subscriber.create()
            await subscriber.start()
            password = publisher.passfile.read_text().strip().rpartition(":")[2]
            source = f"host=127.0.0.1 port={publisher.port} user=plasma password={password} dbname=postgres"
            for server in (publisher, subscriber):
                await server.execute("CREATE TABLE sales (amount int)")
            await publisher.execute("CREATE PUBLICATION sales FOR TABLE sales")
            await subscriber.execute(f"CREATE SUBSCRIPTION reports CONNECTION '{source}' PUBLICATION sales")
            while not await publisher.fetch("SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"):
                await asyncio.sleep(0.01)
            await publisher.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            await publisher.execute("SELECT pg_reload_conf()")
            async with watching(publisher) as watch, watching(publisher, "n2", min_sync_replicas=1) as strict:
                await wait_for_health(watch, Health.HEALTHY)
                assert watch.judge.verdict.replicas == ()
                await wait_until_async(lambda: strict.judge.verdict.reasons != ("not probed yet",))
                assert strict.judge.verdict.health is Health.LOST
                assert strict.judge.verdict.reasons == ("0 of 1 required synchronous replicas are streaming",)
        finally:
            subscriber.end()

    run(tmp_path, scenario, wal_level="logical")


@pytest.mark.slow
def test_health_follows_the_loss_and_promotion_of_a_synchronous_standby(tmp_path: Path) -> None:
    async def scenario(primary: PostgresServer) -> None:
        standby = new_server(tmp_path, "standby")
        try:
            await copy_from(primary, standby)
            await standby.start()
            await require_synchronous(primary, standby)
            async with watching(primary, timeout_s=1.0, min_sync_replicas=1, lost_after_s=1.0) as watch:
                await wait_for_health(watch, Health.HEALTHY)
                (replica,) = watch.judge.verdict.replicas
                assert (replica.name, replica.state, replica.sync_state) == (standby_name(standby), "streaming", "sync")
                async with watching(standby, "n2") as reader:
                    await wait_for_health(reader, Health.LOST)
                    await wait_until_async(lambda: reader.judge.verdict.reasons != ("not probed yet",))
                    assert reader.judge.verdict.reasons == ("the server is a standby and does not accept writes",)
                await standby.kill()
                await wait_for_health(
                    watch, Health.LOST
                )  # by a probe that hangs, or by one that sees no replica any more
                await wait_until_async(
                    lambda: watch.judge.verdict.reasons == ("0 of 1 required synchronous replicas are streaming",)
                )
                checked = watch.checked_at
                for _ in range(3):  # writes hang in the server now; the monitor does not, and leaves one behind at most
                    await wait_until_async(lambda checked=checked: watch.checked_at != checked)
                    checked = watch.checked_at
                left = await primary.fetch(
                    "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' "
                    "AND application_name = 'plasma-quorum watched n1'"
                )
                assert left[0][0] <= 2
                await standby.start()
                await wait_for_health(watch, Health.HEALTHY)
            await primary.kill()
            await promote(standby)
            async with watching(standby, "n2") as promoted:
                await wait_for_health(promoted, Health.HEALTHY)
                assert promoted.timeline == 2
        finally:
            standby.end()

    run(tmp_path, scenario)
