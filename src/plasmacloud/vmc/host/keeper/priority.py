"""CPU and memory priorities on a host: the keeper comes first, then the agent and the other roles, then the guests.

Guests are ranked down instead of the roles up. That needs no privileges, covers roles that were started by hand, and
takes nothing from the machine's other programs.

As root, the keeper has the niceness -10, and it shares the OOM adjustment -900 with the agent and the roles ``store``,
``cluster``, ``pool`` and ``network``. Guests then have the adjustment 0. Without root, the roles keep 0 and guests get
200. KVM guests and their scheduler autogroups have the niceness 10. Emulated guests have 3, which has no effect between
autogroups.
"""

import contextlib
import ctypes
import os
import threading
import time

from plasmacloud.base.memory.oom_score import PROTECTED, own_oom_score, set_oom_score

_PR_SET_NAME = 15
_MLOCK_AS_USED = 0x1 | 0x2 | 0x4  # MCL_CURRENT, MCL_FUTURE and MCL_ONFAULT
_NICE = -10
_GUEST_NICENESS = 10
"""A role's thread outweighs nine vCPU threads, and placement puts at most four on a CPU."""
_EMULATED_NICENESS = 3
"""Emulated guests usually share a workstation with other work, and need the CPU even to keep their timers."""
_GUEST_OOM_MARGIN = 200
BOOT_S = 8.0
"""How long the start of an emulated guest counts towards a boot storm, and how long it yields the CPU in one."""
_BOOT_STORM_GUESTS = 3
_AUTOGROUP_RETRY_S = 0.1
_AUTOGROUP_ATTEMPTS = 600
_libc = ctypes.CDLL(None, use_errno=True)


def protect_this_process() -> None:
    """Protect this process as far as its privileges allow; most of this needs root.

    It gets its own name, so that killing all Python processes spares it. It also gets a low OOM score, locked memory,
    and a higher CPU priority than the guests.
    """
    _libc.prctl(_PR_SET_NAME, b"plasma-keeper", 0, 0, 0)
    _libc.mlockall(_MLOCK_AS_USED)
    set_oom_score(os.getpid(), PROTECTED)
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICE)


def rank_as_agent(pid: int) -> None:
    """Give a new child the CPU priority of the other roles. It keeps the keeper's OOM score."""
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PGRP, pid, 0)


def rank_as_guest(pid: int, accelerator: str, booting: int = 0) -> None:
    """Rank all threads of a new child, which leads its own session, below the roles.

    ``booting`` is the number of other guests that have just started. Emulating many firmwares at once would starve the
    roles until their leases expire, so an emulated guest then yields for a while as much as a KVM guest always does.
    """
    score = own_oom_score()
    set_oom_score(pid, 0 if score <= PROTECTED else min(1000, max(0, score) + _GUEST_OOM_MARGIN))
    niceness = _GUEST_NICENESS if accelerator == "kvm" else _EMULATED_NICENESS
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PGRP, pid, max(0, os.nice(0)) + niceness)
    if accelerator == "kvm" or booting >= _BOOT_STORM_GUESTS:
        # Outside a CPU cgroup, Linux first divides the time among sessions; see "autogroup" in sched(7).
        with contextlib.suppress(OSError, RuntimeError):
            autogroup = os.open(f"/proc/{pid}/autogroup", os.O_WRONLY)
            threading.Thread(
                target=_lower_autogroup, args=(autogroup, accelerator != "kvm"), name="autogroup", daemon=True
            ).start()


def _lower_autogroup(descriptor: int, temporarily: bool) -> None:
    with contextlib.suppress(OSError):
        _set_autogroup(descriptor, _GUEST_NICENESS)
        if temporarily:
            time.sleep(BOOT_S)
            _set_autogroup(descriptor, 0)
    os.close(descriptor)


def _set_autogroup(descriptor: int, niceness: int) -> None:
    for _ in range(_AUTOGROUP_ATTEMPTS):
        try:
            os.write(descriptor, b"%d" % niceness)
            return
        except BlockingIOError:  # Without root, the kernel accepts ten changes per second on the whole machine.
            time.sleep(_AUTOGROUP_RETRY_S)
