"""The agent's connection to the host's virtual switch, which it starts if none is running."""

import asyncio
import os
import signal
import socket
import struct
import subprocess
import sys
from typing import Final

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.files.child_log import open_child_log
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import launch
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.network.control_protocol import MAX_LINE_BYTES, SOCKET, Answer, SwitchConfig, SwitchSpec

_STARTED_WITHIN_S: Final = 10.0
_ANSWER_WITHIN_S: Final = 10.0
_POLL_S: Final = 0.02
_CREDENTIALS: Final = struct.Struct("3i")  # SO_PEERCRED: pid, uid, gid

log = get_logger("agent")


class SwitchGone(PlasmaError):
    """The switch is not running, or hung and was killed. The next request starts a new one."""


class SwitchClient:
    """A client of the switch's control socket. ``config`` is used when a switch must be started."""

    def __init__(self, config: SwitchConfig, data_dir: DataDir) -> None:
        self._config = config
        self._path = data_dir.socket_path(SOCKET)
        self._log_path = data_dir.path / "switch.log"
        self._process: subprocess.Popen[bytes] | None = None  # only if this agent started it
        self._connection: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def tell(self, spec: SwitchSpec) -> Answer:
        """Send the switch its configuration and return its answer. Raises `SwitchGone`."""
        reader, writer = self._connection = self._connection or await self._connect()
        try:
            writer.write(msgspec.json.encode(spec) + b"\n")
            async with asyncio.timeout(_ANSWER_WITHIN_S):
                answer = msgspec.json.decode(await reader.readline(), type=Answer)
        except (OSError, msgspec.DecodeError) as error:  # TimeoutError is an OSError
            if isinstance(error, TimeoutError):
                log.error("the switch is not responding; killing it")
                _kill(writer)
            self.close()
            raise SwitchGone("the switch has exited") from error
        if spec.limits_mbit and not answer.applies_limits:
            _kill(writer)
            self.close()
            raise SwitchGone("the switch of the previous release cannot limit NICs, and is being replaced")
        return answer

    def close(self) -> None:
        """Close the connection. The switch keeps running."""
        if self._connection is not None:
            self._connection[1].close()
            self._connection = None

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the running switch, or start one."""
        try:
            async with asyncio.timeout(_STARTED_WITHIN_S):
                while True:
                    try:
                        return await asyncio.open_unix_connection(self._path, limit=MAX_LINE_BYTES)
                    except OSError:
                        self._start()
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise SwitchGone("the switch did not start in time") from None

    def _start(self) -> None:
        """Start the switch in its own session, so that it outlives the agent and exits with the keeper."""
        if self._process is not None and self._process.poll() is None:
            return
        log.info("starting the switch")
        argv = [sys.executable, "-m", "plasmacloud", "host", "switch", msgspec.json.encode(self._config).decode()]
        with open_child_log(self._log_path) as said:
            self._process = launch(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
                pass_fds=(self._config.log_fd,),
                start_new_session=True,
            )


def _kill(writer: asyncio.StreamWriter) -> None:
    """Kill the process at the other end of the connection, using a pidfd to guard against PID reuse."""
    connection = writer.get_extra_info("socket")
    pid, _, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    try:
        process = os.pidfd_open(pid)
    except OSError:
        return  # it has ended
    try:
        signal.pidfd_send_signal(process, signal.SIGKILL)
    except OSError:
        pass
    finally:
        os.close(process)
