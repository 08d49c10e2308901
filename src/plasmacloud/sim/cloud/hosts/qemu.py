"""A model of QEMU with virtio disks. It reads the real command line, and speaks QMP to the real keeper and agent.

It has the habits that matter for failover. A pause and a change of the disk's node wait for requests in flight, and
block all monitors except for out-of-band commands. A connection that stays broken stops the guest with an I/O error.
"""

import asyncio
import contextlib
import itertools
import json
import random
import struct
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from plasmacloud.base.tasks import cancel_all
from plasmacloud.sim.cloud.hosts.guests import Guests, QemuGuest
from plasmacloud.sim.cloud.hosts.qemu_migration import Migration
from plasmacloud.sim.cloud.oracle import DATA, DATA_BYTES, DISK_BYTES, ROOT
from plasmacloud.sim.kernel import current_process
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.host.qemu.device_options import volume_suffix
from plasmacloud.vmc.storage.shared.nbd import handshake

VERSION = (9, 2, 0)
_VERSION = {"qemu": dict(zip(("major", "minor", "micro"), VERSION, strict=True)), "package": ""}
_RETRY_S = 0.5
_VOLUMES = {"disk0": ROOT, f"vol-{DATA}": DATA}  # by device ID
_LAST_WRITE = struct.pack(">IHHQQI", 0x25609513, 1, 1, 0, 100 << 20, 4096)
"""The NBD header of an isolated guest's only write, with FUA. The oracle ignores it, but replicas must agree."""
_CONSTANT_REPLIES: dict[str, object] = {
    "query-version": _VERSION,
    "human-monitor-command": "portw[0x0602] = 0x0120",  # The guest has enabled the power button.
    **dict.fromkeys(("query-chardev", "query-block", "query-blockstats", "x-query-virtio"), ()),
    **{name: {} for name in ("qmp_capabilities", "migrate-set-capabilities", "migrate-set-parameters", "block_resize")},
    "set_link": {},
}

Json = dict[str, Any]


class Refused(Exception):
    """The error reply to a QMP command."""


class Qemu:
    """One QEMU process. ``status`` is its run state, as in ``query-status``."""

    shutdown_s = (0.1, 2.0)
    """The bounds of the time that a guest needs to shut down."""

    def __init__(self, guests: Guests, argv: Sequence[str], directory: Path) -> None:
        def values(option: str) -> list[str]:
            return [value for name, value in itertools.pairwise(argv) if name == option]

        self.guests, self.process, self.serial = guests, current_process(), next(guests.serials)
        self.rng = random.Random(self.process.kernel.rng.random())
        self.vm, self.uuid = values("-name")[0].removeprefix("guest=").rpartition(".")[0], values("-uuid")[0]
        self.status = "inmigrate" if values("-incoming") else "prelaunch"
        self.guest: QemuGuest | None = None
        self.resumptions = 0
        self.has_shut_down = False
        self._is_isolated = False
        self.main_loop, self.tasks = asyncio.Lock(), asyncio.TaskGroup()
        self._nodes: dict[str, Json] = {node["node-name"]: node for node in map(json.loads, values("-blockdev"))}
        devices = [dict(option.partition("=")[::2] for option in value.split(",")) for value in values("-device")]
        self._drives = {it["id"]: it["drive"] for it in devices if it.get("id") in _VOLUMES}  # by device ID: its node
        paths = [value.split("path=")[1].split(",")[0] for value in values("-chardev") if "path=" in value]
        self._monitor_paths = [directory / path for path in paths if path.endswith((".qmp", ".ctl", ".mon"))]
        self._monitors: list[asyncio.StreamWriter] = []
        self._io: asyncio.Task[None] | None = None
        self.migration = Migration(self)

    @property
    def executes(self) -> bool:
        """Whether the guest runs, and others can notice that."""
        return self.status == "running" and not (self.process.is_paused or self._is_isolated)

    async def run(self, keeper_monitor: Any) -> None:
        self.guests.processes.append(self)
        self.process.on_exit.append(lambda: self.guests.processes.remove(self))
        await asyncio.sleep(self.rng.uniform(0.02, 0.3))
        for device in self._drives:
            await _open(self._connection(device))
        async with self.tasks:
            for path in self._monitor_paths:
                await asyncio.start_unix_server(self._serve, path)
            self.tasks.create_task(self._serve(*await asyncio.open_unix_connection(sock=keeper_monitor)))
            while True:
                await asyncio.sleep(_RETRY_S)
                if self.status == "running" and self._io_fails():
                    self.guests.note("guest-stopped-by-io-error")
                    self.emit("BLOCK_IO_ERROR", action="stop")
                    await self.stop("io-error")

    # Monitors

    def emit(self, event: str, **data: object) -> None:
        for monitor in self._monitors:
            _send(monitor, {"event": event, "data": data, "timestamp": {"seconds": 0, "microseconds": 0}})

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with self.main_loop:
            _send(writer, {"QMP": {"version": _VERSION, "capabilities": ["oob"]}})
        text, decoder = "", json.JSONDecoder()
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                text += data.decode()
                with contextlib.suppress(json.JSONDecodeError):  # The rest of the message is still on its way.
                    while text := text.lstrip():
                        request, end = decoder.raw_decode(text)
                        text = text[end:]
                        self.tasks.create_task(self._answer(request, writer))
        self._monitors = [monitor for monitor in self._monitors if not monitor.is_closing()]

    async def _answer(self, request: Json, writer: asyncio.StreamWriter) -> None:
        command, reply = request.get("execute") or request["exec-oob"], {"id": request["id"]} if "id" in request else {}
        if command == "set_link":  # In a real QEMU, the server's errors end the requests that block the main loop.
            self._is_isolated = True
            await self.release_disk()
        async with self.main_loop if "execute" in request else contextlib.nullcontext():
            try:
                result = await self._execute(command, request.get("arguments", {}))
                _send(writer, reply | {"return": {} if result is None else result})
            except (Refused, OSError) as error:
                _send(writer, reply | {"error": {"class": "GenericError", "desc": str(error)}})
        if command == "qmp_capabilities":
            self._monitors.append(writer)

    async def _execute(self, command: str, arguments: Json) -> object:
        if command in _CONSTANT_REPLIES:
            return _CONSTANT_REPLIES[command]
        target = self.migration if "migrate" in command else self
        handler = getattr(target, "qmp_" + command.replace("-", "_"), None)
        assert handler, f"the simulated QEMU lacks the command {command}"
        result = handler(arguments)
        return await result if asyncio.iscoroutine(result) else result

    # Run state

    def qmp_query_status(self, _: Json) -> Json:
        return {"status": self.status, "running": self.status == "running"}

    def qmp_cont(self, _: Json) -> None:
        if self.status in ("inmigrate", "finish-migrate"):
            raise Refused("Migration is not finalized yet")
        if self._is_isolated:
            self.status = "running"
            self.emit("RESUME")
        elif self.status != "running":
            self.resume()

    def resume(self) -> None:
        self.guests.check_alone(self)
        guest = self.guest = self.guest or QemuGuest(self.guests.oracle_of(self), self.serial, self.rng)
        if guest.resumptions != self.resumptions:
            raise Violation("one-instance", f"{self.process} resumes memory that has already continued elsewhere")
        guest.resumptions = self.resumptions = self.resumptions + 1
        if self._io is None:
            guest.generation, self._io = self.serial, self.tasks.create_task(guest.run())
            for device in self._drives:
                self._connect(device)
        guest.resume()
        self.status = "running"
        self.emit("RESUME")

    async def qmp_stop(self, _: Json) -> None:
        await self.stop("paused")

    async def stop(self, status: str) -> None:
        if self.status == "running" and self.guest is not None:
            self.guest.pause()
            if self.serial % 2:  # With ioeventfd, even the vCPUs stop only after the requests in flight.
                await self._drain()
            self.status = status
            self.emit("STOP")
            await self.flush()

    def qmp_system_powerdown(self, _: Json) -> None:
        async def shut_down() -> None:
            await asyncio.sleep(self.rng.uniform(*self.shutdown_s))
            if self.guest is not None:  # It saves its state.
                self.guest.scatter()
                await asyncio.sleep(0.01)
            if self.status == "running" and self.guest is not None:
                self.guest.pause()
                if await (self._write_in_isolation() if self._is_isolated else self.flush()):
                    self.has_shut_down = True
                    self._exit("guest-shutdown")

        self.tasks.create_task(shut_down())

    async def _write_in_isolation(self) -> bool:
        with contextlib.suppress(OSError, EOFError):
            async with _connected(self._connection("disk0")) as (reader, writer):
                writer.write(_LAST_WRITE + self.rng.randbytes(4096))
                if (await reader.readexactly(16))[4:8] == bytes(4):
                    self.guests.note("isolated-guest-writes")
                    return True
        return False

    async def qmp_quit(self, _: Json) -> None:
        await self.stop("shutdown")
        self._exit("host-qmp-quit")

    def _exit(self, reason: str) -> None:
        self.emit("SHUTDOWN", reason=reason)
        self.process.kill()

    # The disks

    def _connection(self, device: str) -> Json:
        node = self._nodes[self._drives[device]]
        return self._nodes[node["file"]] if node["driver"] == "raw" else node

    def _connect(self, device: str) -> None:
        if self._io is not None and self.guest is not None:
            node, volume = self._connection(device), _VOLUMES[device]
            if node["driver"] != "nbd":
                raise Violation("right-data", f"{self.process} runs on a placeholder instead of its disk")
            if volume not in self.guest.oracle.volumes:
                self.guests.note("volume-plugged")
                self.guest.oracle.volumes.append(volume)
            self.guest.disconnected_s[volume] = self.process.kernel.world.now_s
            self.guest.attach("{host}:{port}".format_map(node["server"]), node["export"], volume)

    def _io_fails(self) -> bool:
        since_s = self.process.kernel.world.now_s - self._connection("disk0").get("reconnect-delay", 0)
        lost_s = self.guest.disconnected_s if self.guest is not None and not self._is_isolated else {}
        return any(lost_s.get(_VOLUMES[device], since_s) < since_s for device in self._drives)

    async def _drain(self) -> bool:
        """Wait until all requests have completed or failed. Return whether they have completed."""
        wait_s = 0.001
        while self._io is not None and self.guest is not None and not self.guest.is_idle:
            if self._io_fails():
                return False
            await asyncio.sleep(wait_s := min(2 * wait_s, 0.2))
        return True

    async def flush(self) -> bool:
        if await self._drain() and self._io is not None and self.guest is not None:
            self.guest.flush()
        return await self._drain()

    async def release_disk(self) -> None:
        if (io := self._io) is not None:
            self._io = None
            await cancel_all(io)

    def qmp_query_named_block_nodes(self, _: Json) -> list[Json]:
        sizes = {name: DATA_BYTES if name.endswith(volume_suffix(DATA)) else DISK_BYTES for name in self._nodes}
        return [{"node-name": name, "image": {"virtual-size": size}} for name, size in sizes.items()]

    async def qmp_blockdev_add(self, node: Json) -> None:
        if node["node-name"] in self._nodes:
            raise Refused(f"Duplicate nodes with node-name='{node['node-name']}'")
        await _open(node)
        self._nodes[node["node-name"]] = node

    def qmp_blockdev_del(self, arguments: Json) -> None:
        name = arguments["node-name"]
        if name not in self._nodes or name in (
            *self._drives.values(),
            *(node.get("file") for node in self._nodes.values()),
        ):
            raise Refused(f"Node {name} is missing or in use")
        del self._nodes[name]

    def qmp_qom_list(self, _: Json) -> list[Json]:
        return [{"name": device} for device in self._drives]

    def qmp_device_add(self, arguments: Json) -> None:
        self._drives[arguments["id"]] = arguments["drive"]
        self._connect(arguments["id"])

    def qmp_device_del(self, arguments: Json) -> None:
        async def release(device: str) -> None:
            await asyncio.sleep(self.rng.uniform(0.0, 3.0))
            if self.guest is not None and self.status == "running" and device in self._drives:
                del self._drives[device]
                self.guests.note("volume-unplugged")
                self.guest.unplug(_VOLUMES[device])
                self.emit("DEVICE_DELETED", device=device)

        self.tasks.create_task(release(arguments["id"]))

    def _device(self, arguments: Json) -> str:
        if (device := str(arguments["path"].split("/")[3])) not in self._drives:
            raise Refused(f"Device '{device}' not found")
        return device

    def qmp_qom_get(self, arguments: Json) -> str:
        return self._drives[self._device(arguments)]

    async def qmp_qom_set(self, arguments: Json) -> None:
        if arguments["value"] not in self._nodes:
            raise Refused(f"Cannot find node {arguments['value']}")
        await self._drain()
        device = self._device(arguments)
        previous, self._drives[device] = self._connection(device), arguments["value"]
        if self._connection(device) is not previous:
            self._connect(device)

    def qmp_query_yank(self, _: Json) -> list[Json]:
        return [{"type": "block-node", "node-name": name} for name, node in self._nodes.items() if "server" in node]

    def qmp_yank(self, arguments: Json) -> None:
        for instance in arguments["instances"]:
            if instance["type"] == "migration":
                self.migration.yank()
            for device in self._drives:
                if instance.get("node-name") == self._connection(device)["node-name"] and self._io and self.guest:
                    self.guest.detach(_VOLUMES[device])


def _send(monitor: asyncio.StreamWriter, message: Json) -> None:
    if not monitor.is_closing():
        monitor.write(json.dumps(message).encode() + b"\r\n")


async def _open(node: Json) -> None:
    """Wait until the export of a new NBD node accepts a connection. Raises `TimeoutError`."""
    async with asyncio.timeout(node.get("open-timeout")):
        while node["driver"] == "nbd":
            with contextlib.suppress(OSError, EOFError):
                async with _connected(node):
                    return
            await asyncio.sleep(_RETRY_S)


@contextlib.asynccontextmanager
async def _connected(node: Json) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection(node["server"]["host"], int(node["server"]["port"]))
    with contextlib.closing(writer):
        for exchange in (handshake.greet(node["export"], tls=False), handshake.open_export(node["export"])):
            await handshake.run_async(exchange, reader.readexactly, writer.write)
        yield reader, writer
