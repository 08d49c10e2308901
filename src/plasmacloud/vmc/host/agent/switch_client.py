"""The agent's connection to the switch of its host, which it starts where there is none."""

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
from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.network.control_protocol import MAX_LINE_BYTES, SOCKET, Answer, Cabling, SwitchConfig

_STARTED_WITHIN_S: Final = 10.0
_ANSWER_WITHIN_S: Final = 10.0
_POLL_S: Final = 0.02
_CREDENTIALS: Final = struct.Struct("3i")  # of SO_PEERCRED: the process, its user and group

log = get_logger("agent")


class SwitchGone(PlasmaError):
    """There is no switch, or it did not answer and was killed. The next order starts another one."""


class SwitchClient:
    """``config``: for a switch that has to be started."""

    def __init__(self, config: SwitchConfig, data_dir: DataDir) -> None:
        self._config = config
        self._path = data_dir.socket_path(SOCKET)
        self._log_path = data_dir.path / "switch.log"
        self._process: subprocess.Popen[bytes] | None = None  # started by this agent, not by one before
        self._connection: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def tell(self, cabling: Cabling) -> Answer:
        """Have the switch do this. Raises `SwitchGone`."""
        reader, writer = self._connection = self._connection or await self._connect()
        try:
            writer.write(msgspec.json.encode(cabling) + b"\n")
            async with asyncio.timeout(_ANSWER_WITHIN_S):
                return msgspec.json.decode(await reader.readline(), type=Answer)
        except (OSError, msgspec.DecodeError) as error:  # TimeoutError is an OSError
            if isinstance(error, TimeoutError):
                log.error("the switch hangs and is killed")
                _kill(writer)
            self.close()
            raise SwitchGone("the switch has ended") from error

    def close(self) -> None:
        """The switch goes on."""
        if self._connection is not None:
            self._connection[1].close()
            self._connection = None

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """To the one that runs, or to a new one."""
        try:
            async with asyncio.timeout(_STARTED_WITHIN_S):
                while True:
                    try:
                        return await asyncio.open_unix_connection(self._path, limit=MAX_LINE_BYTES)
                    except OSError:
                        self._start()
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise SwitchGone("the switch does not start") from None

    def _start(self) -> None:
        """In a session of its own, and not bound to this process: it ends with the keeper."""
        if self._process is not None and self._process.poll() is None:
            return
        log.info("starting the switch")
        argv = [sys.executable, "-m", "plasmacloud", "host", "switch", msgspec.json.encode(self._config).decode()]
        with self._log_path.open("ab") as said:
            self._process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
                pass_fds=(self._config.log_fd,),
                start_new_session=True,
            )


def _kill(writer: asyncio.StreamWriter) -> None:
    """The process at the other end of the connection, and no other that has got its number since."""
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
