"""Stalled and hung guests are recognized, and no log file blocks a guest."""

import asyncio
import os
import signal
import socket
import threading
from pathlib import Path

import pytest

from plasmacloud.base.files.file_worker import FileWorker
from plasmacloud.base.hang_clock import Activity
from plasmacloud.vmc.host.data_dir import run_stem
from plasmacloud.vmc.host.keeper import log_relay
from plasmacloud.vmc.host.progress.disk_sockets import DiskSocket, DiskSockets
from plasmacloud.vmc.host.progress.storage_probe import storage_works
from plasmacloud.vmc.host.progress.tracker import INTERVAL_S, ProgressTracker
from plasmacloud.vmc.host.progress.virtio_queues import busy_queues
from plasmacloud.vmc.host.qemu import migration_ca
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.model.hardware import NEWEST
from plasmacloud.vmc.model.records import DISK_STALL, EXPORTS, QEMU_STALL, Phase, RunState
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.wait import DEADLINE_S, wait_until

IDLE, WAITING = DiskSocket(1, 10, 10, False), DiskSocket(1, 10, 10, True)


@pytest.mark.parametrize(
    ("states", "cpu_share", "storage", "connection", "expected"),
    [
        ("TT", 0, False, WAITING, (QEMU_STALL, True)),
        ("SS", 0, True, IDLE, (QEMU_STALL, True)),
        ("RS", 1, True, IDLE, (QEMU_STALL, True)),
        ("RS", 0.01, True, IDLE, ("", False)),
        ("DS", 0, True, IDLE, (QEMU_STALL, False)),
        ("SS", 0, False, IDLE, (DISK_STALL, False)),
        ("SS", 0, True, WAITING, (DISK_STALL, False)),
    ],
    ids=["stopped", "deadlocked", "spinning", "starved", "swapping", "storage-down", "request-pending"],
)
def test_an_unresponsive_qemu_counts_as_hung_only_without_another_explanation(
    states, cpu_share, storage, connection, expected
):
    tracker = ProgressTracker()
    tracker.observe_monitor(1.0)
    for step in range(40):
        now_s = step * INTERVAL_S
        tracker.observe_sockets([connection])
        tracker.observe_silence(now_s, Activity(states, now_s * cpu_share), storage_works=storage)
    assert (tracker.stall, tracker.has_hung) == expected
    tracker.observe_monitor(0.0)
    assert not tracker.has_hung


def test_a_pause_of_the_whole_machine_does_not_count_as_a_guest_hang():
    tracker = ProgressTracker()
    for now_s in (0, 3600):
        tracker.observe_silence(now_s, Activity("T", 0), storage_works=True)
    assert (tracker.stall, tracker.has_hung) == ("", False)


@pytest.mark.parametrize(
    ("connection", "queues", "stall"), [(IDLE, [], ""), (WAITING, [], DISK_STALL), (IDLE, [1], DISK_STALL)]
)
def test_a_quiet_disk_is_stalled_only_while_a_request_is_pending(connection, queues, stall):
    tracker = ProgressTracker()
    for _ in range(6):
        tracker.observe_sockets([connection])
        if tracker.needs_queues:
            tracker.observe_queues(queues)
    assert (tracker.stall, tracker.needs_queues) == (stall, bool(queues))
    tracker.observe_sockets([connection._replace(received_bytes=11)])
    assert tracker.stall == ""


def test_socket_statistics_reveal_an_unanswered_disk_request():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:

        def connection():
            (only,) = DiskSockets().read([os.getpid()], [server.getsockname()[1]])[os.getpid()]
            return only

        with server.accept()[0] as peer:
            wait_until(lambda: client.send(b"request") and connection().awaits_reply)
            peer.send(b"reply")
            client.recv(5)
            wait_until(lambda: not connection().awaits_reply)
            assert connection().received_bytes == 5


def test_a_stalled_log_file_loses_old_output_and_never_blocks_the_writer(tmp_path, monkeypatch):
    stuck, recovered, append = threading.Event(), threading.Event(), log_relay._append
    monkeypatch.setattr(log_relay, "_append", lambda *args: (stuck.set(), recovered.wait(DEADLINE_S), append(*args)))
    relay = log_relay.LogRelay()
    with relay.pipe_to(tmp_path / "log") as pipe:
        os.set_blocking(pipe, False)  # A full pipe now raises an error.
        os.write(pipe, b"first")
        assert stuck.wait(DEADLINE_S)
        for _ in range(2000):
            os.write(pipe, bytes(1000))
            relay.discard_overflow()
        os.write(pipe, b"last")
    assert not relay.hold()
    recovered.set()
    wait_until(lambda: not relay.pipes)
    assert (tmp_path / "log").read_bytes().replace(b"\0", b"") == b"firstlast"


def test_file_operations_behind_a_stalled_one_finish_later_in_order():
    worker, recovered, done = FileWorker(), threading.Event(), []
    for operation in (lambda: recovered.wait(DEADLINE_S), lambda: done.append(1), lambda: done.append(2)):
        worker.call(operation)
    assert not done
    recovered.set()
    wait_until(lambda: done == [1, 2])


def test_a_real_guest_outlasts_stalled_storage_and_is_killed_when_qemu_hangs(world):
    world.launch(hardware=NEWEST)
    pid = world.wait_until(RunState.RUNNING).pid
    world.set_phase(Phase.RUNNING)
    world.wait_for_ticks()
    export = world.read(EXPORTS + world.vm, Export)
    wait_until(lambda: asyncio.run(storage_works(export, PoolTls())))
    assert not [file for file in Path(f"/proc/{pid}/fd").iterdir() if file.resolve().suffix in (".log", ".console")]
    migration_ca.provide(pid, "certificate")
    assert Path(f"/proc/{pid}/fd/{migration_ca.DESCRIPTOR}").read_text() == "certificate"

    async def queues():
        async with connect(f"{world.host.data_dir}/vms/{run_stem(world.vm, world.uuid, 1)}.qmp") as monitor:
            return await busy_queues(monitor)

    world.pool.process.signal(signal.SIGSTOP)
    assert world.wait_until(RunState.BLOCKED).stall == DISK_STALL
    assert len(asyncio.run(queues())) == 1
    world.pool.process.signal(signal.SIGCONT)
    assert world.wait_until(RunState.RUNNING).pid == pid

    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: world.report().stall == QEMU_STALL)
    ended = world.wait_until(RunState.ENDED)
    assert (ended.status, ended.clean) == ("QEMU stopped responding and was killed", False)
