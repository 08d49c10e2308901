"""The wall clock of a process that jumps, while everything else keeps its time."""

import os
import signal
import subprocess
import sys
import time

import pytest

from plasmacloud.sandbox.clocks import wall_clock
from plasmacloud.sandbox.clocks.vdso import functions, patches

HOUR_S = 3600
CLOCKS = """
import datetime, sys, time
for _ in sys.stdin:
    now = time.time()
    print(now, datetime.datetime.now().timestamp(), time.localtime(now).tm_year, time.monotonic(), flush=True)
"""


def needs_clocks() -> None:
    if problem := wall_clock.clocks_problem():
        pytest.skip(problem)


def test_the_vdso_clock_functions_of_this_kernel_can_be_patched() -> None:
    needs_clocks()
    image = wall_clock.library(os.getpid()).image
    known = functions(image)
    assert {"__vdso_clock_gettime", "__vdso_gettimeofday", "__vdso_time"} <= {*known}
    assert all(function.at + function.size <= len(image) for function in known.values())
    assert len(patches(image, -HOUR_S)) == 3


def test_a_clock_jump_is_reversible_and_affects_no_other_process() -> None:
    needs_clocks()
    with subprocess.Popen([sys.executable, "-c", CLOCKS], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def ahead_s() -> tuple[int, int]:
            """Return the offsets from our clocks in hours: two readings of the wall clock, and the monotonic clock."""
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(b"\n")
            process.stdin.flush()
            wall, again, _, monotonic = map(float, process.stdout.readline().split())
            assert abs(wall - again) < HOUR_S / 2
            return round((wall - time.time()) / HOUR_S), round((monotonic - time.monotonic()) / HOUR_S)

        def stopped() -> None:
            os.kill(process.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)

        try:
            assert ahead_s() == (0, 0)
            for hours in (2, -3):
                stopped()
                before = wall_clock.shift(process.pid, hours * HOUR_S)
                os.kill(process.pid, signal.SIGCONT)
                assert ahead_s() == (hours, 0)
                stopped()
                assert wall_clock.write(process.pid, before)
                os.kill(process.pid, signal.SIGCONT)
                assert ahead_s() == (0, 0)
        finally:
            process.kill()
