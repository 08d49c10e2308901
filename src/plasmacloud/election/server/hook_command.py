"""Execution of a hook command with a timeout, capturing the start of its output.

A process that the command leaves in the background (``app &``) keeps writing to the inherited output pipe. It would
block if the pipe were not read, and be killed if the pipe were closed. So if the pipe is still open when the command
exits, it is handed to a separate process that drains it and can outlive this server.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence

from plasmacloud.base.waiting import wait_for_event

_KEPT_BYTES = 4096
_READ_BYTES = 65536
_LAST_WORDS_S = 0.5
"""How long the pipe may stay open after the command exits before a background process is assumed to hold it."""

_DRAIN = "exec 3<&0; cat <&3 3<&- >/dev/null 2>&1 &"


async def run_command(argv: Sequence[str], facts: Mapping[str, str], *, timeout_s: float) -> tuple[str, str]:
    """Run a command and return ``(failure, output)``, where ``failure`` is empty on success.

    ``facts`` are additional environment variables.
    """
    reading, writing = os.pipe()
    output = _Output(reading)
    try:
        child = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=writing,
            stderr=writing,
            env={**os.environ, **facts},
            start_new_session=True,
        )
    except OSError as error:
        output.close()
        return f"cannot be started: {error.strerror}", ""
    finally:
        os.close(writing)
    status: int | None = None
    try:
        async with asyncio.timeout(timeout_s):
            status = await child.wait()
    except TimeoutError:
        pass
    finally:
        _end(child)
        await output.finish()
    if status is None:
        return f"timed out after {timeout_s:g} s and was killed: {output.words}", output.words
    return (f"exited with status {status}: {output.words}" if status else ""), output.words


class _Output:
    """The read end of a pipe. It is drained continuously so that writers never block, and the first bytes are kept."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._kept = bytearray()
        self._ended = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        os.set_blocking(descriptor, False)
        self._loop.add_reader(descriptor, self._read)

    @property
    def words(self) -> str:
        return bytes(self._kept).decode(errors="replace").strip()

    def close(self) -> None:
        if not self._ended.is_set():
            self._ended.set()
            self._loop.remove_reader(self._descriptor)
            os.close(self._descriptor)

    async def finish(self) -> None:
        """Wait briefly for end of file after the command has exited; otherwise hand the pipe to a drain process."""
        await wait_for_event(self._ended, _LAST_WORDS_S)
        if self._ended.is_set():
            return
        with contextlib.suppress(OSError):  # without a shell, this process keeps draining the pipe
            os.set_blocking(self._descriptor, True)
            self._loop.remove_reader(self._descriptor)
            drain = await asyncio.create_subprocess_exec(
                "sh", "-c", _DRAIN, stdin=self._descriptor, start_new_session=True
            )
            await drain.wait()
            self.close()
            return
        os.set_blocking(self._descriptor, False)
        self._loop.add_reader(self._descriptor, self._read)

    def _read(self) -> None:
        try:
            data = os.read(self._descriptor, _READ_BYTES)
        except BlockingIOError:
            return
        if not data:
            self.close()
        self._kept += data[: _KEPT_BYTES - len(self._kept)]


def _end(child: asyncio.subprocess.Process) -> None:
    """Kill the command and its children, which share a process group of their own."""
    if child.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
