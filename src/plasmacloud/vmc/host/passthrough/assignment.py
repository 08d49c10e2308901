"""Keeps track of which of a host's devices are usable, and gives free ones to guests.

A device is taken for as long as the QEMU that got it exists, even if that is frozen or belongs to an old generation.
That follows from the keeper's guests and their `Plugged` records, so a restarted agent knows it too.
"""

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from plasmacloud.base.errors import reported_as
from plasmacloud.base.files.file_worker import FileWorker
from plasmacloud.control.conditions import Condition
from plasmacloud.identity.records import DEFAULT_PROJECT
from plasmacloud.vmc.host.passthrough.drive_users import DriveUse, label_of, read_uses, record_use
from plasmacloud.vmc.host.passthrough.sysfs import Located, Sysfs, UnusableDevice
from plasmacloud.vmc.model.host_devices import PCI, USB, HostDevice

_BIND_WITHIN_S: Final = 45.0


class DeviceBusy(Exception):
    """A QEMU that has not exited yet holds the device. The start is retried."""


class HostDevices:
    """The ``listed`` devices of a host. ``held`` returns those of its QEMU processes.

    Without a ``data_dir``, the users of drives are not recorded.
    """

    def __init__(
        self,
        listed: Sequence[HostDevice] = (),
        held: Callable[[], Iterable[HostDevice]] = tuple,
        sysfs: Sysfs | None = None,
        data_dir: Path | None = None,
    ) -> None:
        self._data_dir = data_dir
        self._choosing = asyncio.Lock()
        self._listed = listed
        self._held = held
        self._sysfs = sysfs or Sysfs()
        self._usable: dict[HostDevice, Located] = {}
        self._starting: list[HostDevice] = []
        self._workers = {device: FileWorker() for device in listed}  # A driver may never let go of its device.
        self.storage_names: tuple[str, ...] = ()
        self.check()

    @property
    def counts(self) -> dict[str, int]:
        return dict(Counter(device.name for device in self._usable))

    def check(self) -> list[Condition]:
        """Look at all devices again, and return a condition for each unusable one. Another thread may call this."""
        usable, conditions = {}, []
        for device in self._listed:
            try:
                usable[device] = self._sysfs.locate(device)
            except UnusableDevice as error:
                message, command = f"cannot pass through {device}: {error}", "plasma host devices"
                conditions.append(Condition(kind="host-device", subject=str(device), message=message, command=command))
        # A USB drive does not show its class while it is being reset, so a name is never removed.
        self.storage_names = tuple(sorted({*self.storage_names, *(it.name for it in usable if usable[it].is_storage)}))
        self._usable = usable
        return conditions

    def usb_files(self, assigned: Sequence[HostDevice]) -> dict[int, Path | None]:
        """Return the file of each of a guest's USB devices by its position. It changes when the device is replugged."""
        usable = self._usable
        return {at: usable[it].files[0] if it in usable else None for at, it in enumerate(assigned) if it.bus == USB}

    @contextlib.asynccontextmanager
    async def acquire(self, names: Sequence[str], project: str = DEFAULT_PROJECT) -> AsyncIterator[list[Located]]:
        """Prepare a free device for each name, and reserve them while a guest is started.

        Raises `UnusableDevice` or `DeviceBusy`.
        """
        for name in Counter(names) - Counter(self.counts):
            raise UnusableDevice(f"the host has too few usable devices named {name}")
        chosen = await self._reserve(names, project) if names else []
        try:
            yield [await self._bind(device) for device in chosen]
        finally:
            self._starting = [device for device in self._starting if device not in chosen]

    async def _reserve(self, names: Sequence[str], project: str) -> list[HostDevice]:
        directory = self._data_dir if any(name in self.storage_names for name in names) else None
        with reported_as(UnusableDevice, "cannot record who uses the host's drives"):
            async with asyncio.timeout(_BIND_WITHIN_S), self._choosing:
                uses = await asyncio.to_thread(read_uses, directory) if directory else []
                chosen = self._choose(names, project, uses)
                for device in chosen:
                    if directory and device.name in self.storage_names:
                        await asyncio.to_thread(record_use, directory, DriveUse(device, project))
                self._starting += chosen
                return chosen

    def _choose(self, names: Sequence[str], project: str, uses: Sequence[DriveUse]) -> list[HostDevice]:
        """Prefer the drives that the project has used, and never choose one that has another project's data."""
        users = {it: {use.project for use in uses if use.device.overlaps(it)} for it in self._listed}
        free, chosen = sorted((each.device for each in self._free()), key=lambda it: not users[it]), list[HostDevice]()
        for name in names:
            named = [it for it in free if it.name == name and it not in chosen]
            if not named:
                raise DeviceBusy(f"another QEMU still holds the device {name}")
            if (device := next((it for it in named if users[it] <= {project}), None)) is None:
                raise UnusableDevice(
                    f"the drive {name} has the data of another project; an operator must erase it, "
                    f"and then run `plasma host devices --erased {label_of(named[0])}` on its host"
                )
            chosen.append(device)
        return chosen

    def take_back(self) -> None:
        """Make root the owner of the IOMMU groups that no guest has any more."""
        for file in (file for each in self._free() if each.device.bus == PCI for file in each.files):
            with contextlib.suppress(OSError):  # The file exists only once the device is bound.
                os.chown(file, 0, 0)

    def _free(self) -> list[Located]:
        taken = [*self._starting, *self._held()] if self._usable else []
        return [each for device, each in self._usable.items() if not any(map(device.overlaps, taken))]

    async def _bind(self, device: HostDevice) -> Located:
        bound: list[Located] = []
        try:
            async with asyncio.timeout(_BIND_WITHIN_S):
                await asyncio.wrap_future(self._workers[device].submit(lambda: bound.append(self._sysfs.bind(device))))
        except (UnusableDevice, TimeoutError) as error:
            problem = str(error) or "its driver on the host does not release it"
            raise UnusableDevice(f"cannot pass through {device}: {problem}") from error
        return bound[0]
