"""A host records its gaps between leases and the pauses of its guests."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from virtual_host import VirtualHost

from plasmacloud.vmc.host.agent.interruption_recorder import InterruptionRecorder, PauseTracker
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper.last_run import LastRun
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.host.protocol import GuestState, GuestView, Pause, Resume
from plasmacloud.vmc.model.interruptions import INTERRUPTIONS, InterruptionLog
from plasmacloud.vmc.model.records import ALIVE, GapKind, HostLease
from support.virtual_time import in_virtual_time, running


def recording(host):
    recorder = InterruptionRecorder(host.client, "h1", host.keeper)

    async def publish():
        while True:
            await recorder.publish()

    return running(recorder.watch_guests(), publish())


def entries(host):
    return host.client.read(INTERRUPTIONS + "h1", InterruptionLog).entries


@pytest.mark.parametrize("is_isolated", [False, True])
@in_virtual_time
async def test_a_lost_lease_and_the_pause_are_recorded_once_with_their_lengths(tmp_path, is_isolated):
    async with VirtualHost(tmp_path, {ALIVE + "h2": HostLease(incarnation="1")} if is_isolated else {}) as host:
        await host.start_guest()
        async with recording(host):
            await asyncio.sleep(1)
            host.client.is_reachable = False
            await asyncio.sleep(30)
            host.client.is_reachable = True
            await asyncio.sleep(2)
            await host.request(Resume, epoch=host.keeper.view.epoch)
            await asyncio.sleep(15)
        async with recording(host):  # The agent has restarted.
            await asyncio.sleep(10)
        gap, pause = entries(host)
        assert (gap.kind, gap.took_ns / 1e9) == (GapKind.STORE, pytest.approx(31, abs=1.1))
        assert bool(gap.first_revision) is not is_isolated
        assert (pause.guests, pause.took_ns / 1e9) == (1, pytest.approx(30, abs=0.6))
        assert pause.after_revision == gap.after_revision


@in_virtual_time
async def test_a_pause_on_request_is_no_incident(tmp_path):
    async with VirtualHost(tmp_path) as host, recording(host):
        await host.start_guest()
        await host.request(Pause)
        await asyncio.sleep(3)
        await host.request(Resume, epoch=host.keeper.view.epoch)
        await asyncio.sleep(10)
        assert entries(host) == ()


def test_repeated_disk_errors_are_one_pause_and_a_guest_that_ends_has_none():
    def guest(name, interrupted_s, state=GuestState.RUNNING):
        return GuestView(
            vm=name, uuid=name, generation=1, state=state, pid=1, started_ns=0, interrupted_s=interrupted_s
        )

    tracker = PauseTracker()
    for now_s in range(10, 20):
        assert tracker.observe([guest("a", 0 if now_s % 2 else now_s), guest("b", 10)], now_s) == []
    assert tracker.observe([guest("a", 0), guest("b", 10, GuestState.ENDED)], 30) == [(10, 19)]
    assert not tracker.began_s


@pytest.mark.parametrize(("has_stopped", "kind"), [(False, GapKind.CRASH), (True, GapKind.STOP)])
@pytest.mark.parametrize(("later_s", "took_ns"), [(600, 600 * 10**9), (-600, None)])
def test_the_next_keeper_knows_how_and_when_the_last_one_ended(
    tmp_path, monkeypatch, has_stopped, kind, later_s, took_ns
):
    data_dir = DataDir(tmp_path)
    assert LastRun(data_dir).read() is None
    monkeypatch.setattr(time, "time_ns", lambda: 1000 * 10**9)
    LastRun(data_dir).tick(1.0, has_stopped=has_stopped)
    data_dir.worker.submit(int).result()
    monkeypatch.setattr(time, "time_ns", lambda: (1000 + later_s) * 10**9)
    gap = LeaseHolder("h1", "2", "1", SimpleNamespace(), 3, last_run=LastRun(data_dir).read())._gap()
    assert (gap.kind, gap.took_ns) == (kind, took_ns)
