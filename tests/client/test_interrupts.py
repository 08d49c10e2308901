"""Ctrl-C while a thread waits for an answer."""

import subprocess
import sys

from support.wait import DEADLINE_S

INTERRUPTED = """
import asyncio, signal, threading
from plasmacloud.client import SyncClient

client = SyncClient(["127.0.0.1:1"])
(loop,) = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]


async def never():
    signal.pthread_kill(loop.ident, signal.SIGINT)
    await asyncio.Event().wait()


try:
    client._wait(never())
except KeyboardInterrupt:
    print("interrupted")
"""


def test_sigint_interrupts_a_wait_even_if_it_does_not_wake_the_thread() -> None:
    """This happens if the signal arrives just before the thread blocks, so that its Python handler is still pending."""
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert done.stdout == "interrupted\n", done.stderr
