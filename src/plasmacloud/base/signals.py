"""The signals that tell a server to stop: one rule for every command that keeps running.

SIGTERM, SIGINT, and SIGHUP when the terminal goes, ask it to leave in good order. Whoever is asked twice does not wait
any longer. A terminal that closes says so more than once (the kernel does, and the shell): that is no impatience.
SIGHUP is left alone where whoever started the process has it ignored, as ``nohup`` does.
"""

import asyncio
import os
import signal
from collections.abc import Callable

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.logging import Logger
from plasmacloud.base.memory.out_of_memory import crash_when_out_of_memory


def stopping_signals() -> tuple[signal.Signals, ...]:
    """Those that ask this process to stop."""
    hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
    return (signal.SIGTERM, signal.SIGINT, *hangup)


def stop_on_signals(
    stop: Callable[[], object], *, again: Callable[[], object] | None = None, log: Logger | None = None
) -> None:
    """On the running loop: the first signal calls ``stop``, every later one but SIGHUP ``again``.

    Without ``again`` the second one ends the process at once, with `ExitCode.INTERRUPTED`. Who has a ``log`` is a
    server that somebody starts again: it also ends when it is refused memory.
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
                log.warning("second signal, leaving at once", signal=signum.name)
            os._exit(ExitCode.INTERRUPTED)

    loop = asyncio.get_running_loop()
    if log is not None:
        crash_when_out_of_memory(loop)
    for signum in stopping_signals():
        loop.add_signal_handler(signum, received, signum)
