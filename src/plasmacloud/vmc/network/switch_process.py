"""`plasma host switch`: the switch's process, which the agent starts.

Like the guests, it outlives the agent and exits with the keeper. A second instance exits immediately.
"""

import asyncio
import fcntl
import os
import socket
from pathlib import Path

import msgspec
import uvloop

from plasmacloud.base.logging import configure_logging, get_logger
from plasmacloud.base.nonblocking_log import NonBlockingLog
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.network.control_protocol import MAX_LINE_BYTES, SOCKET, Answer, SwitchConfig, SwitchSpec
from plasmacloud.vmc.network.switch import Switch
from plasmacloud.vmc.network.traffic import serve_traffic

log = get_logger("switch")


def run_switch(encoded: str) -> None:
    """Run the switch from a JSON `SwitchConfig`. Returns when the keeper exits or another switch is running."""
    config = msgspec.json.decode(encoded, type=SwitchConfig)
    said = NonBlockingLog(os.fdopen(config.log_fd, "w"))
    configure_logging(config.log_level, config.log_format, said)  # type: ignore[arg-type]
    os.chdir(config.data_dir)
    lock = os.open("switch.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        keeper = os.pidfd_open(config.keeper)
    except OSError:  # there is a switch, or no keeper
        return
    Path(SOCKET).unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as orders, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        orders.bind(SOCKET)
        runner.run(_serve(config, keeper, orders))
    said.close()


async def _serve(config: SwitchConfig, keeper: int, orders: socket.socket) -> None:
    over = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(keeper, over.set)
    files = TlsFiles(*(Path(file) if file else None for file in (config.cert, config.key, config.cacert)))
    switch = Switch(config.host, files if config.cert else None)
    tunnels = await switch.listen(config.address, tls=config.tls)
    port = tunnels.sockets[0].getsockname()[1]

    async def apply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one agent connection until it closes."""
        try:
            async for line in reader:
                switch.apply(msgspec.json.decode(line, type=SwitchSpec))
                writer.write(msgspec.json.encode(Answer(port, switch.connected, applies_limits=True)) + b"\n")
        except (OSError, ValueError) as error:
            log.warning("cannot read the agent's request", problem=str(error))
        finally:
            writer.close()

    server = await asyncio.start_unix_server(apply, sock=orders, limit=MAX_LINE_BYTES)
    traffic = await serve_traffic(switch.traffic)
    log.info("the switch is ready", port=port, encrypted=config.tls)
    forgetting = loop.create_task(switch.forget())
    await over.wait()
    forgetting.cancel()
    server.close()
    traffic.close()
    tunnels.close()
    switch.apply(SwitchSpec())
