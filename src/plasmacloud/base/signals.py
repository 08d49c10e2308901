"""Shutdown signal handling, shared by all long-running commands.

SIGTERM, SIGINT and SIGHUP request a graceful shutdown, and a second signal forces an immediate exit. A repeated SIGHUP
does not, because both the kernel and the shell send one when a terminal closes. SIGHUP stays ignored if it was ignored
at startup, as under ``nohup``.
"""

import asyncio
import os
import signal
from collections.abc import Callable

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import Logger
from plasmacloud.base.memory.garbage import collect_regularly
from plasmacloud.base.memory.out_of_memory import crash_when_out_of_memory


def stopping_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that request a shutdown of this process."""
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
    return (signal.SIGTERM, signal.SIGINT, *hangup)


def stop_on_signals(
    stop: Callable[[], object], *, again: Callable[[], object] | None = None, log: Logger | None = None
) -> None:
    """Install handlers on the running loop: the first signal calls ``stop``, later ones except SIGHUP call ``again``.

    Without ``again``, the second signal exits immediately with `ExitCode.INTERRUPTED`. Passing ``log`` marks the
    process as a supervised server, which also collects garbage regularly and exits when it runs out of memory.
    """
    asked = False

    def received(signum: signal.Signals) -> None:
        nonlocal asked
        if not asked:
            asked = True
            if log is not None:
                log.info("stopping", signal=signum.name)
            stop()
        elif signum is signal.SIGHUP:
            return
        elif again is not None:
            again()
        else:
            if log is not None:
                log.warning("second signal received; exiting immediately", signal=signum.name)
            os._exit(ExitCode.INTERRUPTED)

    loop = asyncio.get_running_loop()
    if log is not None:
        crash_when_out_of_memory(loop)
        collect_regularly(loop)
    for signum in stopping_signals():
        loop.add_signal_handler(signum, received, signum)
