"""What a host's beacons tell the others, and which kernel events make it send one at once."""

import struct
import subprocess
import sys

import pytest

from plasmacloud.vmc.controller.restart.absences import LastBeacon
from plasmacloud.vmc.host.checks.beacon_sockets import takes_down
from plasmacloud.vmc.host.checks.beacons import Beacons
from plasmacloud.vmc.host.protocol import GuestState, GuestView, View
from support.wait import DEADLINE_S


def host(incarnation):
    beacons = Beacons(incarnation)
    beacons.interfaces = (1, 2)
    return beacons


def send(sender, receiver, now_s, *, links=(1, 2), lacks_lease=False):
    frame = sender.due(now_s, lacks_lease=lacks_lease)
    for link in links if frame else ():
        receiver.receive(frame, link, now_s)
    return receiver.last_of("a", now_s)


def test_a_host_is_in_distress_exactly_while_it_lacks_its_lease():
    a, b = host("a"), host("b")
    assert send(a, b, 0) == LastBeacon(0, 2, is_distress=False)
    assert send(a, b, 1) == LastBeacon(1, 2, is_distress=False)
    assert send(a, b, 1.25, lacks_lease=True) == LastBeacon(0, 2, is_distress=True)
    assert send(a, b, 1.5) == LastBeacon(0, 2, is_distress=False)


@pytest.mark.parametrize(
    ("facts", "state", "expected"),
    [
        ({}, GuestState.ENDED, True),
        ({"may_run": True}, GuestState.RUNNING, False),
        ({"since_s": 0}, GuestState.ENDED, False),
        ({"stopping": True}, GuestState.RUNNING, True),
        ({"stopping": True}, GuestState.ENDED, False),
    ],
)
def test_a_stopping_host_misses_its_lease_until_its_last_guest_has_ended(facts, state, expected):
    guest = GuestView(vm="web", uuid="", generation=1, state=state, pid=1, started_ns=1)
    view = View(incarnation="a", epoch=1, guests=(guest,), **{"may_run": False, "since_s": 1} | facts)
    assert view.misses_lease is expected


def test_a_host_that_takes_a_link_down_warns_over_the_other_until_its_record_is_current():
    a, b = host("a"), host("b")
    send(a, b, 0)
    a.note_reconfiguration(1)
    assert send(a, b, 1, links=[2]).is_distress
    assert send(a, b, 5, links=[2]).is_distress
    assert send(a, b, 8, links=[2]) == LastBeacon(0, 1, is_distress=False)


def test_hosts_share_a_segment_while_they_hear_each_other_on_two_links():
    a, b, c = host("a"), host("b"), host("c")
    send(a, b, 0)
    send(b, a, 0)
    send(a, c, 2, links=[1])
    assert [each.segment(2) for each in (a, b, c)] == ["a", "a", ""]
    assert b.segment(10) == ""


def test_foreign_frames_are_ignored_and_a_flood_of_senders_is_bounded():
    b = host("b")
    for frame, link in ((b"PCB1", 1), (bytes(46), 1), (host("a").due(0, lacks_lease=False), 3)):
        b.receive(frame, link, 0)
    send(b, b, 0)
    assert not b._heard
    for number in range(1100):
        send(host(str(number)), b, number, links=[1])
    assert len(b._heard) <= 1000
    assert b.last_of("1099", 1099)


@pytest.mark.parametrize(
    ("kind", "number", "flags", "expected"),
    [(16, 2, 0, True), (17, 2, 1, True), (21, 2, 1, True), (16, 2, 1, False), (20, 2, 0, False), (17, 3, 0, False)],
)
def test_only_taking_an_own_interface_down_is_a_reconfiguration(kind, number, flags, expected):
    def message(kind, number, flags):
        return struct.pack("=IHHII4xiII", 32, kind, 0, 0, 0, number, flags, 0)

    assert takes_down(message(16, 7, 0) + message(kind, number, flags), {1, 2}) is expected


PROGRAM = """
import asyncio, socket, subprocess, sys, time
from plasmacloud.base.waiting import wait_until
from plasmacloud.vmc.host.checks.beacon_sockets import exchange_beacons
from plasmacloud.vmc.host.checks.beacons import Beacons

def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(commands), text=True, check=True)

async def main():
    a, b = hosts = Beacons("a"), Beacons("b")
    for link in (1, 2):
        ip(f"link add a{link} up type veth peer b{link}", f"link set b{link} up")
        ip(f"address add 10.0.{link}.1/24 dev a{link}")
    for name, host in zip("ab", hosts):
        host.interfaces = host.watched = {socket.if_nametoindex(f"{name}{link}") for link in (1, 2)}
    tasks = [asyncio.create_task(exchange_beacons(host, bool)) for host in hosts]

    async def is_routine():
        return (last := b.last_of("a", time.monotonic())) and last.links == 2 and not last.is_distress

    async def is_distress():
        return b.last_of("a", time.monotonic()).is_distress

    assert await wait_until(is_routine, float(sys.argv[1]), 0.02)
    ip(*sys.argv[2:])
    assert await wait_until(is_distress, float(sys.argv[1]), 0.02)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("commands", [["link set a1 down"], ["address flush dev a1", "address flush dev a2"]])
def test_a_real_interface_that_is_taken_down_causes_a_distress_beacon(commands):
    alone = ["unshare", "--user", "--map-root-user", "--net"]
    if subprocess.run([*alone, "true"], capture_output=True, check=False).returncode:
        pytest.skip("there are no network namespaces here")
    subprocess.run([*alone, sys.executable, "-c", PROGRAM, str(DEADLINE_S), *commands], check=True)
