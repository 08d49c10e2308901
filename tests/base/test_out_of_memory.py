"""A MemoryError stops a server wherever it occurs, whereas other exceptions do not."""

import subprocess
import sys

import pytest

from support.wait import DEADLINE_S

SERVER = """
import asyncio, uvloop
from plasmacloud.base.logging import get_logger
from plasmacloud.base.signals import stop_on_signals

log = get_logger("test")

def uncaught(*_):
    {defect}

def caught():
    try:
        uncaught()
    except Exception:
        log.error("handler failed", exc_info=True)

def while_logging():
    log.error("stopping", fact=type("Fact", (), dict(__str__=uncaught))())

async def main():
    stop_on_signals(print, log=log)
    asyncio.get_running_loop().call_soon({where})
    await asyncio.sleep(0.01)

uvloop.run(main())
"""


@pytest.mark.parametrize("where", ["uncaught", "caught", "while_logging"])
@pytest.mark.parametrize(("defect", "status", "said"), [("bytes(2**62)", 1, "out of memory"), ("1 / 0", 0, "ZeroDiv")])
def test_only_a_memory_error_ends_the_process(where, defect, status, said) -> None:
    program = SERVER.format(defect=defect, where=where)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S)
    assert (done.returncode, said in done.stderr) == (status, True), done.stderr
