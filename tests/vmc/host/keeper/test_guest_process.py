"""One guest, with a program in QEMU's place that answers as the test wants."""

import json
import os
import select
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.agent.reconcile import how_it_ended
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper.guest_process import FACTS, PRESS_EVERY_S, RESUME_WITHIN_S, Guest, Isolation
from plasmacloud.vmc.host.keeper.isolated_shutdown import IsolatedShutdowns
from plasmacloud.vmc.host.keeper.line_socket import Disconnected, LineSocket
from plasmacloud.vmc.host.keeper.log_relay import LogRelay
from plasmacloud.vmc.host.protocol import GuestState, Start
from plasmacloud.vmc.host.qemu.nic_options import netdev_id
from plasmacloud.vmc.model.devices import NIC_SLOTS, Nic
from plasmacloud.vmc.model.grants import Ending
from support.wait import DEADLINE_S

# Listens to the power button from the start, and notices it when it is pressed for the third time.
SLEEPY = """
import json, re, socket, sys
fd = int(re.search(r"fd=(\\d+)", " ".join(sys.argv))[1])
monitor = socket.socket(fileno=fd)
pressed = 0
for line in monitor.makefile("r"):
    command = json.loads(line)["execute"]
    said = [{"return": "portw[0x0602] = 0x0100" if command == "human-monitor-command" else {}, "id": command}]
    pressed += command == "system_powerdown"
    if command == "cont":
        said.append({"event": "RESUME"})
    if pressed == 3 or command == "quit":
        said.append({"event": "SHUTDOWN", "data": {"reason": "guest-shutdown" if pressed == 3 else command}})
    monitor.sendall(b"".join(json.dumps(each).encode() + b"\\n" for each in said))
    if pressed == 3 or command == "quit":
        break
"""


def hear_until(guest: Guest, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, guest.view()
        ready, _, _ = select.select([guest.monitor, guest.exit_fd], [], [], 1.0)
        try:
            if guest.monitor in ready:
                guest.hear(0.0)
        except Disconnected:
            select.select([guest.exit_fd], [], [], 30.0)
            guest.ended()


def test_all_mutable_state_survives_a_keeper_handover() -> None:
    order = Start(id=1, vm="a", uuid="u", generation=1, epoch=1, argv=())
    guest = Guest(order, cast(DataDir, Mock()), cast(LineSocket, Mock()), cast(ManagedProcess, Mock()))
    by_themselves = {"monitor", "process", "exit_fd", "state", "mentioned"}
    from_the_order = {"_order", "vm", "uuid", "generation", "epoch", "arrives", "segment", "_directory", "_stem"}
    for_grants = {"instance", "frozen", "grant_servers", "should_run", "_held_back"}  # The next agent renews these.
    for_a_stop = {"isolation", "_linked_slots"}  # A stopping keeper never hands over.
    assert vars(guest).keys() - by_themselves - from_the_order - for_grants - for_a_stop == set(FACTS)


def test_an_ignored_power_button_is_pressed_again(tmp_path: Path) -> None:
    order = Start(id=1, vm="a", uuid="u", generation=1, epoch=1, argv=(sys.executable, "-c", SLEEPY))
    lock = os.open(tmp_path, os.O_RDONLY)
    guest = Guest.start(order, DataDir(tmp_path), lock, LogRelay())
    os.close(lock)
    guest.run()
    hear_until(guest, lambda: guest.state is GuestState.RUNNING)
    guest.power_down(0.0, within_s=30.0)
    hear_until(guest, lambda: guest.wake_at() == PRESS_EVERY_S)
    guest.tick(PRESS_EVERY_S)
    assert guest.wake_at() == 2 * PRESS_EVERY_S
    guest.tick(2 * PRESS_EVERY_S)
    hear_until(guest, lambda: guest.state is GuestState.ENDED)
    assert (guest.view().cause, guest.view().ordered) == ("guest-shutdown", True)
    guest.monitor.close()


def running_guest(*argv):
    guest = Guest(Start(id=1, vm="a", uuid="u", generation=1, epoch=1, argv=argv), Mock(), Mock(), Mock())
    receive(guest, {"event": "RESUME"})
    return guest


def receive(guest, *messages):
    guest.monitor.receive.return_value = [json.dumps(message) for message in messages]
    guest.hear(0.0)


def commands(guest):
    return [json.loads(call.args[0])["id"] for call in guest.monitor.send.call_args_list]


def test_a_second_shutdown_request_only_moves_the_deadline() -> None:
    guest = running_guest()
    guest.power_down(0.0, within_s=30.0)
    guest.power_down(10.0, within_s=300.0)
    guest.tick(309.0)
    assert commands(guest) == ["human-monitor-command"]
    guest.tick(310.0)
    assert commands(guest)[-1] == "quit"


def test_a_guest_that_qemu_can_never_resume_has_crashed() -> None:
    guest = running_guest()
    receive(guest, {"event": "STOP"})
    for status, is_dead in (("finish-migrate", False), ("internal-error", True)):
        guest.run()
        receive(guest, {"id": "cont", "error": {"class": "GenericError"}})
        assert commands(guest)[-1] == "query-status"
        receive(guest, {"id": "query-status", "return": {"status": status}})
        assert guest.view().killed == is_dead
    assert how_it_ended(guest.view(), "") == ("QEMU stopped the guest permanently: internal-error", False)


def migration(status):
    return {"event": "MIGRATION", "data": {"status": status}}


def run_state(status):
    return {"id": "query-status", "return": {"status": status}}


@pytest.mark.parametrize(
    ("messages", "may_execute"),
    [
        ([], True),
        ([run_state("finish-migrate")], True),
        ([migration("failed")], True),
        ([migration("failed"), {"event": "RESUME"}, {"event": "STOP"}], True),
        ([run_state("running")], True),
        ([migration("completed")], False),
        ([run_state("paused")], False),
        ([run_state("io-error")], False),
    ],
)
def test_a_guest_that_stops_during_a_migration_may_resume_until_qemu_rules_that_out(messages, may_execute) -> None:
    guest = running_guest()
    receive(guest, migration("active"), {"event": "STOP"}, *messages)
    assert (guest.state, guest.may_execute) == (GuestState.PAUSED, may_execute)


def test_neither_a_refused_resumption_nor_an_older_run_state_ends_a_switchover() -> None:
    guest = running_guest()
    receive(guest, migration("active"), {"event": "STOP"})
    guest.run()
    receive(guest, run_state("paused"), migration("completed"))
    assert guest.may_execute
    receive(guest, {"id": "cont", "error": {"class": "GenericError"}}, run_state("finish-migrate"))
    assert guest.may_execute


@pytest.mark.parametrize(
    ("for_lease", "events", "expected"),
    [
        (True, [migration("active")], ["yank", "stop"]),
        (False, [migration("active")], ["stop"]),
        (True, [migration("active"), {"event": "STOP"}], ["stop"]),
        (True, [migration("failed")], ["stop"]),
    ],
)
def test_a_pause_for_the_lease_aborts_a_migration_before_its_switchover(for_lease, events, expected) -> None:
    guest = running_guest()
    receive(guest, *events)
    guest.pause(for_lease=for_lease)
    assert commands(guest) == expected


@pytest.mark.parametrize("migrates", [False, True])
def test_a_pause_during_a_migration_is_verified_immediately(migrates) -> None:
    guest = running_guest()
    guest.pause(for_lease=True)
    receive(guest, *[migration("active")] * migrates, {"event": "STOP"}, {"id": "stop", "return": {}})
    assert commands(guest) == ["stop", *["query-status"] * migrates]
    assert guest.may_execute == migrates


def test_a_sleeping_guest_is_woken_without_losing_a_pause() -> None:
    guest = running_guest()
    receive(guest, {"event": "SUSPEND"})
    guest.pause()
    receive(guest, {"event": "SUSPEND"})
    assert commands(guest) == ["system_wakeup", "stop", "system_wakeup", "stop"]


def test_neither_a_pause_nor_the_hosts_stop_shortens_a_shutdown() -> None:
    guest = running_guest()
    guest.power_down(0.0, within_s=300.0)
    receive(guest, {"id": "human-monitor-command", "return": "= 0x0100"}, {"event": "STOP"})
    guest.tick(100.0)
    assert commands(guest) == ["human-monitor-command", "system_powerdown"]
    assert guest.view().shutting_down
    assert not guest.stop_with_host(100.0, 30.0)
    guest.tick(299.0)
    assert guest.view().shutting_down


def paused_guest_of_a_stopping_host(*argv):
    guest = running_guest(*argv)
    assert not guest.may_be_isolated
    receive(guest, {"event": "STOP"})
    guest.stop_with_host(0.0, 300.0)
    return guest


@pytest.mark.parametrize(("resumes", "expected"), [(True, ["human-monitor-command"]), (False, ["quit"])])
def test_a_stopping_host_waits_briefly_for_a_paused_guest_to_run_and_shut_down(resumes, expected) -> None:
    guest = paused_guest_of_a_stopping_host()
    receive(guest, *[{"event": "RESUME"}] * resumes)
    guest.tick(RESUME_WITHIN_S - 1)
    guest.tick(RESUME_WITHIN_S)
    assert commands(guest) == expected
    assert not resumes or guest.wake_at() == RESUME_WITHIN_S - 1 + 300


@pytest.mark.parametrize(
    ("error", "expected"), [("DeviceNotFound", Isolation.DISCONNECTED), ("GenericError", Isolation.BEGUN)]
)
def test_a_guest_is_isolated_only_once_qemu_has_confirmed_every_link(error, expected) -> None:
    guest = paused_guest_of_a_stopping_host()
    guest.should_run = guest.frozen = True
    assert guest.may_be_isolated
    guest.isolate(0.0, 30.0)
    pause, *links = (json.loads(call.args[0]) for call in guest.monitor.send.call_args_list)
    assert pause["execute"] == "stop"
    names = [netdev_id(Nic(slot=slot, network="")) for slot in (0, *NIC_SLOTS)]
    assert [it["arguments"] for it in links] == [{"name": name, "up": False} for name in names]
    receive(guest, *[{"id": "set_link", "return": {}}] * (len(links) - 1))
    assert (guest.isolation, guest.waits_for_grants, guest.view().isolated) == (Isolation.BEGUN, False, True)
    receive(guest, {"id": "set_link", "error": {"class": error}})
    assert guest.isolation is expected


@pytest.mark.parametrize("primary_answers", [False, True])
def test_an_outage_ends_a_slow_shutdown_only_if_the_primary_offers_to_complete_it(primary_answers) -> None:
    guest, grants, thaw = running_guest(), Mock(endings={}), Mock()
    guest.grant_servers = ("10.0.0.2:10809",)
    guest.stop_with_host(0.0, 300.0)
    receive(guest, {"event": "STOP"})
    shutdowns = IsolatedShutdowns(Mock(may_run=False), grants, thaw)
    for now_s in range(120):
        shutdowns.advance([guest], now_s, lambda _: 300.0)
        guest.tick(now_s)
        if primary_answers and Ending.OFFER in grants.wanted_endings.values():
            grants.endings = grants.wanted_endings
    assert (guest.view().isolated, "quit" in commands(guest)) == (primary_answers, primary_answers)
    thaw.assert_not_called()  # The primary has not failed its writes.


@pytest.mark.parametrize("device", ["pcie-root-port,id=hostport0", "qemu-xhci,id=hostusb"])
def test_a_guest_with_a_host_device_cannot_be_isolated(device) -> None:
    assert not paused_guest_of_a_stopping_host("-device", device).may_be_isolated


def test_the_qemu_version_comes_from_the_running_process() -> None:
    guest = running_guest()
    receive(guest, {"QMP": {"version": 1}}, {"QMP": {"version": {"qemu": {"major": 7, "minor": 2, "micro": 19}}}})
    assert guest.view().qemu == "7.2.19"


def drive(qdev, writes):
    return {"qdev": qdev, "stats": {"wr_operations": writes}}


BUTTON = {"id": "human-monitor-command", "return": "= 0x0100"}
NO_BUTTON = {"id": "human-monitor-command", "return": "= 0x0000"}


@pytest.mark.parametrize(
    ("argv", "messages"),
    [
        ((), [BUTTON]),
        ((), [NO_BUTTON, {"id": "query-blockstats", "return": [drive("disk0", 1)]}]),
        ((), [NO_BUTTON, {"id": "query-blockstats", "error": {}}]),
        (("vfio-pci,id=hostport0",), [NO_BUTTON, {"id": "query-blockstats", "return": []}]),
        ((), [BUTTON, {"event": "STOP"}]),
    ],
    ids=["slow", "no button", "unknown writes", "host device", "stalled"],
)
def test_a_guest_that_misses_a_requested_shutdown_keeps_its_power(argv, messages) -> None:
    guest = running_guest(*argv)
    guest.power_down(0.0, 300.0, attempt=7)
    receive(guest, *messages)
    guest.tick(300.0)
    view = guest.view()
    assert (view.missed_shutdown, view.ordered, view.shutting_down) == (7, False, False)
    assert "quit" not in commands(guest)
    assert guest.wake_at() == float("inf")


def test_a_guest_that_waits_for_its_disk_is_asked_to_shut_down_once_it_runs() -> None:
    guest = running_guest()
    receive(guest, {"event": "STOP"})
    guest.power_down(0.0, 300.0, attempt=1)
    guest.tick(299.0)
    receive(guest, {"event": "RESUME"})
    guest.tick(299.0)
    assert commands(guest) == ["human-monitor-command"]


def test_a_firmware_that_has_written_to_no_disk_is_powered_off_at_once() -> None:
    guest = running_guest()
    guest.power_down(0.0, 300.0, attempt=1)
    drives = [drive("disk0", 0), drive("/machine/system.flash1", 9)]
    receive(guest, NO_BUTTON, {"id": "query-blockstats", "return": drives})
    assert commands(guest)[-1] == "quit"


@pytest.mark.parametrize("stops_s", [100.0, 400.0])
def test_a_stopping_host_cuts_the_power_of_a_guest_that_ignores_a_request(stops_s) -> None:
    guest = running_guest()
    guest.power_down(0.0, 300.0, attempt=1)
    guest.tick(stops_s)
    guest.stop_with_host(stops_s, 300.0)
    guest.tick(700.0)
    assert commands(guest)[-1] == "quit"
