"""Sends and receives `beacons` in a thread, which also learns from the kernel when an interface is taken down."""

import asyncio
import contextlib
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Collection
from typing import Final

from plasmacloud.base import netlink
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.checks.beacons import TICK_S, Beacons

ETHER_TYPE: Final = 0x88B5
"""The first of IEEE 802's EtherTypes for local use."""
_BROADCAST: Final = b"\xff" * 6
_RTMGRP_LINK, _RTMGRP_IPV4_IFADDR = 0x1, 0x10
_RTM_NEWLINK, _RTM_DELLINK, _RTM_DELADDR = 16, 17, 21
_IFF_UP: Final = 0x1
_CHECK_THREAD_S: Final = 5.0
_NICE: Final = -15
"""The thread has only milliseconds between the loss of one interface and that of the next."""
_FRAMES_PER_TICK: Final = 200
"""A guest on the same bridge can flood this socket, which must not starve the agent."""

log = get_logger("agent")


async def exchange_beacons(beacons: Beacons, lacks_lease: Callable[[], bool]) -> None:
    """Run until cancelled or until the thread fails. A host without CAP_NET_RAW only waits."""
    try:
        frames = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, socket.htons(ETHER_TYPE))
    except OSError as error:
        log.info("cannot exchange beacons; every failover waits for the restart delay", problem=str(error))
        await asyncio.Event().wait()
        return
    stop = threading.Event()
    thread = threading.Thread(target=_serve, args=(beacons, frames, lacks_lease, stop), name="beacons", daemon=True)
    thread.start()
    try:
        while thread.is_alive():  # noqa: ASYNC110 - a daemon thread cannot be awaited
            await asyncio.sleep(_CHECK_THREAD_S)
    finally:
        stop.set()


def _serve(beacons: Beacons, frames: socket.socket, lacks_lease: Callable[[], bool], stop: threading.Event) -> None:
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICE)
    with frames, socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as events:
        events.bind((0, _RTMGRP_LINK | _RTMGRP_IPV4_IFADDR))
        poll, due_s, received = select.poll(), 0.0, 0
        poll.register(events, select.POLLIN)
        while not stop.is_set():
            if (now_s := time.monotonic()) >= due_s:
                due_s, received = now_s + TICK_S, 0
                if frame := beacons.due(now_s, lacks_lease=lacks_lease()):
                    _broadcast(frames, frame, beacons.interfaces)
                poll.register(frames, select.POLLIN)
            for descriptor, _ in poll.poll(max(0.0, due_s - time.monotonic()) * 1000):
                with contextlib.suppress(OSError):  # The interface has gone, or the kernel has dropped events.
                    if descriptor == frames.fileno():
                        if (received := received + 1) == _FRAMES_PER_TICK:
                            poll.unregister(frames)
                        frame, (name, *_) = frames.recvfrom(128)
                        beacons.receive(frame, socket.if_nametoindex(name), time.monotonic())
                    elif takes_down(events.recv(1 << 16), beacons.watched):
                        beacons.note_reconfiguration(time.monotonic())
                        due_s = 0.0


def _broadcast(frames: socket.socket, frame: bytes, interfaces: Collection[int]) -> None:
    for number in interfaces:
        with contextlib.suppress(OSError):  # The other interfaces may still be up.
            frames.sendto(frame, (socket.if_indextoname(number), ETHER_TYPE, 0, 0, _BROADCAST))


def takes_down(events: bytes, interfaces: Collection[int]) -> bool:
    """Return whether rtnetlink reports that one of these interfaces is deleted, is set down or loses an address.

    A lost carrier does not count, because a machine that loses its power may notice that first.
    """
    for kind, body in netlink.messages(events):
        if kind in (_RTM_NEWLINK, _RTM_DELLINK, _RTM_DELADDR):
            number, flags = struct.unpack_from("=4xiI", body)  # An ifaddrmsg has its number there too, but no flags.
            if number in interfaces and not (kind == _RTM_NEWLINK and flags & _IFF_UP):
                return True
    return False
