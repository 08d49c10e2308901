"""A watchdog or a closed TCP port resets a guest, unless the guest has been waiting for its storage."""

import asyncio
import contextlib
from unittest import mock

import pytest

from plasmacloud.vmc.host.agent import guest_watch
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model.devices import GuestStatus
from plasmacloud.vmc.model.records import Freeze, Phase, ResetRequest, VmSpec
from support.virtual_time import in_virtual_time, running

GUEST = GuestView(vm="web", uuid="u", generation=1, state=GuestState.RUNNING, pid=7, started_ns=1, running_ns=2)


async def resets_in_a_minute(events=(), port_answers=True, **settings):
    """Watch a guest that was healthy, and return the number of its resets and the reason for the last one."""
    queue = asyncio.Queue()
    for event in events:
        queue.put_nowait((event, {}))
    execute = mock.AsyncMock(side_effect=lambda command: {"status": "running"} if command == "query-status" else [])
    connection = contextlib.nullcontext(mock.Mock(execute=execute, next_event=queue.get))
    situation = guest_watch.Situation(guest=GUEST, phase=Phase.RUNNING, **settings)
    probe, clock = mock.AsyncMock(return_value=port_answers), mock.Mock(monotonic=asyncio.get_running_loop().time)
    watch = guest_watch.GuestWatch(mock.Mock(), situation, GuestStatus(health="healthy"), asyncio.Event(), probe, print)
    with mock.patch.multiple(guest_watch, connect=lambda _: connection, time=clock):
        async with running(watch.run()):
            await asyncio.sleep(60)
    return execute.call_args_list.count(mock.call("system_reset")), watch.status.last_reset


@in_virtual_time
async def test_a_guest_is_thawed_at_its_freeze_timeout_although_the_request_remains():
    times, now = {}, asyncio.get_running_loop().time
    publish = guest_watch.GuestWatch._publish

    def note(watch, **changes):
        times.update({name: now() for name, value in changes.items() if value == "f1"})
        publish(watch, **changes)

    with (
        mock.patch.object(guest_watch.guest_agent, "call"),
        mock.patch.object(guest_watch.GuestWatch, "_publish", note),
    ):
        await resets_in_a_minute(freeze=Freeze(uuid="u", id="f1", timeout_s=0.5))
    assert times["not_frozen"] - times["frozen"] == pytest.approx(0.5, abs=0.001)


@in_virtual_time
async def test_a_watchdog_resets_its_guest_except_after_a_storage_stall():
    assert await resets_in_a_minute(["WATCHDOG"], watchdog=True) == (1, "its watchdog fired")
    assert await resets_in_a_minute(["BLOCK_IO_ERROR", "WATCHDOG"], watchdog=True) == (0, "")


@pytest.mark.parametrize(
    ("answers", "expected"), [(False, (1, "TCP port 80 did not answer for 6 s")), (True, (0, "")), (None, (0, ""))]
)
@in_virtual_time
async def test_a_guest_is_reset_once_and_only_if_its_port_was_tried_and_is_closed(answers, expected):
    assert await resets_in_a_minute(port_answers=answers, health_check="tcp:80,timeout=6s") == expected


@pytest.mark.parametrize(("started_ns", "resets"), [(GUEST.started_ns, 1), (GUEST.started_ns + 1, 0)])
@in_virtual_time
async def test_a_request_resets_its_own_process_once(started_ns, resets):
    spec = VmSpec(name="web", uuid="u", image="", reset=ResetRequest(started_ns=started_ns, serial=5))
    assert await resets_in_a_minute(spec=spec) == (resets, "")
