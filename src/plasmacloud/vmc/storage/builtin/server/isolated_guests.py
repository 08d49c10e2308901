"""The primary's side of a shutdown without the network. `vmc.host.keeper.isolated_shutdown` has the safety argument."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from plasmacloud.vmc.model.grants import Ending, GrantRequest, Instance
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.disk.disk_handle import DiskHandle

_REPLY_WITHIN_S: Final = 0.4


class IsolatedGuests:
    """Serves the guests of these ``disks`` that their keepers shut down while the network is gone."""

    def __init__(self, disks: Mapping[str, DiskHandle]) -> None:
        self._disks = disks
        self._tasks: dict[tuple[Instance, Ending], asyncio.Task[bool]] = {}

    async def serve(self, request: GrantRequest) -> dict[str, Ending]:
        """Apply each requested `Ending`, and return those in effect. Slow ones are confirmed at the next request."""
        disks = {disk.file_status().metadata.uuid: disk for disk in self._disks.values() if disk.state().open}
        served = (it for it in request.instances if it.vm in request.endings and it.uuid in disks)
        asked = [(instance, request.endings[instance.vm]) for instance in served]
        for instance, ending in asked:
            if (instance, ending) not in self._tasks:
                self._tasks[instance, ending] = asyncio.create_task(_end(disks[instance.uuid], instance, ending))
        if asked:
            await asyncio.wait([self._tasks[each] for each in asked], timeout=_REPLY_WITHIN_S)
        done = [each for each in asked if each in self._tasks and self._tasks[each].done()]
        return {instance.vm: ending for instance, ending in done if self._tasks.pop((instance, ending)).result()}


async def _end(disk: DiskHandle, instance: Instance, ending: Ending) -> bool:
    with contextlib.suppress(OSError):  # The replica has been told of the fault.
        async with disk.lock:
            return await disk.run(Disk.end_guest, instance.generation, ending)
    return False
