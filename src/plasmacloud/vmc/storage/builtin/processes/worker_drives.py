"""A worker's access to the drives. The main process watches them, places new files and empties the trash."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

from plasmacloud.vmc.storage.builtin.files.drive import Drive
from plasmacloud.vmc.storage.builtin.files.drive_set import DriveSet, VolumeRequest
from plasmacloud.vmc.storage.builtin.files.health import DriveHealth
from plasmacloud.vmc.storage.builtin.files.links import Links
from plasmacloud.vmc.storage.builtin.processes.calls import Endpoint
from plasmacloud.vmc.storage.builtin.processes.messages import DriveView
from plasmacloud.vmc.storage.builtin.processes.server_calls import ServerCalls


class WorkerDrives(DriveSet):
    """A worker's `DriveSet`. ``request_of`` and `allocate` ask the main process, and therefore block."""

    def __init__(self, directory: Path, server: Endpoint[ServerCalls]) -> None:
        super().__init__(directory)
        self._server = server
        self.links = _WorkerLinks(directory, server)
        self.request_of = lambda disk, volume: server.wait(server.call(ServerCalls.request_of, disk, volume))

    def follow(self, views: Iterable[DriveView]) -> None:
        self.all = tuple(map(_drive, views))

    def allocate(self, request: VolumeRequest, beside: Drive | None = None) -> Path | None:
        call = self._server.call(ServerCalls.allocate, request, None if beside is None else beside.path)
        return self._server.wait(call)


class _WorkerLinks(Links):
    def __init__(self, directory: Path, server: Endpoint[ServerCalls]) -> None:
        super().__init__(directory)
        self._server, self._loop = server, asyncio.get_running_loop()

    def hold(self, entry: Path) -> None:
        self._server.wait(self._server.call(ServerCalls.hold, entry))

    def drop_hold(self, entry: Path) -> None:
        self._loop.call_soon_threadsafe(lambda: self._server.post(ServerCalls.drop_hold, entry))


def _drive(view: DriveView) -> Drive:
    health = DriveHealth(view.path)
    health.problem = view.problem
    return Drive(path=view.path, drive_class=view.drive_class, health=health, folder=view.folder)
