"""Servers free reference cycles even if they allocate too little to start Python's collector."""

import asyncio
import gc
import weakref
from unittest.mock import Mock, patch

import pytest

from plasmacloud.base.signals import stop_on_signals


class Connection:
    def __init__(self):
        self.cycle = self


@pytest.mark.parametrize(("ticks_open", "ticks_closed"), [(0, 1), (10, 20)], ids=["young", "old"])
def test_an_idle_server_frees_a_closed_connection(ticks_open, ticks_closed, request):
    def tick(count):
        for _ in range(count):
            _, callback = timers.pop()
            callback()

    thresholds, timers = gc.get_threshold(), []
    request.addfinalizer(lambda: gc.set_threshold(*thresholds))
    gc.set_threshold(10**9, 2, 2)
    loop = Mock(call_later=lambda *timer: timers.append(timer))
    with (
        patch.object(asyncio, "get_running_loop", return_value=loop),
        patch("plasmacloud.base.signals.crash_when_out_of_memory"),
    ):
        stop_on_signals(Mock(), log=Mock())
    connection = Connection()
    reference = weakref.ref(connection)
    tick(ticks_open)
    del connection
    assert reference() is not None
    tick(ticks_closed)
    assert reference() is None
