"""Wait for a VM request and print its progress."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.output import safe

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud, LiveState
    from plasmacloud.vmc.model.inventory import Inventory, Vm
    from plasmacloud.vmc.model.records import VmSpec


Order = Callable[["Cloud"], Awaitable["VmSpec"]]
"""Submits a request, and returns the spec that it has written."""
Arrived = Callable[["Vm | None", "VmSpec"], bool]
"""Decides whether a VM has reached the requested spec."""


class WaitTimeout(PlasmaError):
    """The wait timed out. The request is stored and is still being carried out."""


async def warn_of_risk(cloud: "Cloud") -> None:
    """Print a warning if the loss of some host would leave VMs without capacity, as far as the user sees all VMs."""
    from plasmacloud.vmc.service.protection import warning

    try:
        state = await cloud.state("inventory")
    except PlasmaError:  # The request itself has succeeded.
        return
    if state.complete and (text := warning(state.inventory)):
        errors.say(f"{safe(text)} (see `plasma host what-if`)")


async def follow(
    cloud: "Cloud",
    name: str,
    order: "Order | VmSpec",
    within_s: float,
    arrived: Arrived | None = None,
    unfinished: str = "",
    *,
    add_stop_timeout: bool = False,
    by_progress: bool = False,
) -> "tuple[Inventory, float]":
    """Submit a request, unless it is a stored spec, and wait for it. Return the inventory and the elapsed seconds.

    The inventory may lack the other VMs. Raises `WaitTimeout` on timeout, or if the request can no longer
    complete. ``unfinished`` then describes the VM.
    ``add_stop_timeout`` extends the wait by the time that the guest has to shut down.
    With ``by_progress``, the time counts from the last progress of a migration.
    """
    from plasmacloud.vmc.controller.migration import MigrationWatch
    from plasmacloud.vmc.model.records import DEFAULT_STOP_TIMEOUT_S
    from plasmacloud.vmc.service.convergence import NotConverging, has_converged

    has_ended, stall_s, migrations = arrived or has_converged, within_s, MigrationWatch()
    async with cloud.mirror("inventory", vm=name) as mirror:
        progress = _Progress(mirror, name)
        telling = asyncio.create_task(progress.run())
        ordered, spec_before = None, progress.spec
        try:
            ordered = await order(cloud) if callable(order) else order
            if add_stop_timeout:
                within_s += max(ordered.guest_timeout_s(DEFAULT_STOP_TIMEOUT_S), ordered.shutdown_timeout_s)
            while True:
                revision, now = mirror.revision, progress.tell()
                if has_ended(now.vms.get(name), ordered):
                    return now, progress.passed_s
                if by_progress and migrations.has_advanced(now):
                    within_s = progress.passed_s + stall_s
                if progress.passed_s >= within_s:
                    state = f"{name} {unfinished}" if unfinished else _how_far(now, name)
                    raise WaitTimeout(f"{state} after {format_duration(within_s)}", hint=_see(name))
                await mirror.changed(revision, within_s - progress.passed_s)
        except NotConverging as error:
            raise WaitTimeout(safe(str(error)), hint=safe(error.hint or _see(name))) from error
        except asyncio.CancelledError:  # Ctrl-C
            if ordered is not None or progress.spec != spec_before:  # A request is stored before it is answered.
                errors.say(f"the request for {name} continues in the background; {_see(name)}")
            raise
        finally:
            telling.cancel()
            await asyncio.gather(telling, return_exceptions=True)


async def follow_start(cloud: "Cloud", name: str, order: "Order | VmSpec", within_s: float) -> str | None:
    """Follow a request that starts a VM, and return the VM's host."""
    inventory, _ = await follow(cloud, name, order, within_s)
    await warn_of_risk(cloud)
    owner = inventory.vms[name].owner
    return None if owner is None else owner.host


async def change_devices(cloud: "Cloud", name: str, order: Order, within_s: float | None) -> "tuple[VmSpec, list[str]]":
    """Submit a change, and wait until a running guest has it, unless ``within_s`` is None.

    Return the spec that was written, and the settings that wait for a restart. Raises `WaitTimeout`.
    """
    from plasmacloud.vmc.service.convergence import has_devices
    from plasmacloud.vmc.service.pending_settings import needs_restart

    written = []

    async def remembered(cloud: "Cloud") -> "VmSpec":
        written.append(await order(cloud))
        return written[0]

    if within_s is None:
        await remembered(cloud)
        inventory = await cloud.inventory(name)
    else:
        try:
            inventory, _ = await follow(cloud, name, remembered, within_s, has_devices, "is still being changed")
        except WaitTimeout as error:
            raise WaitTimeout(str(error), hint=f"the change is stored and is being retried; {_see(name)}") from error
    return written[0], needs_restart(inventory.vms[name]) if name in inventory.vms else []


class _Progress:
    """Prints a VM's events as they happen, even while the request is still being submitted."""

    def __init__(self, mirror: "LiveState", name: str) -> None:
        from plasmacloud.vmc.model.inventory import InventoryReader

        self._mirror = mirror
        self._name = name
        self._reader = InventoryReader()
        self._last = self._reader.read(mirror.view)
        self._began_s = asyncio.get_running_loop().time()

    @property
    def passed_s(self) -> float:
        return asyncio.get_running_loop().time() - self._began_s

    @property
    def spec(self) -> "VmSpec | None":
        """The VM's spec as of the latest events."""
        vm = self._last.vms.get(self._name)
        return None if vm is None else vm.spec

    async def run(self) -> None:
        """Print events until cancelled."""
        while True:
            revision = self._mirror.revision
            self.tell()
            await self._mirror.changed(revision)

    def tell(self) -> "Inventory":
        """Print the events since the last call, and return the current inventory."""
        from plasmacloud.vmc.service.events import events_between

        now = self._reader.read(self._mirror.view)
        for each in events_between(self._last, now):
            if (each.kind, each.name) == ("vm", self._name):
                errors.say(f"{format_duration(self.passed_s):>8}  {safe(each.what)}")
        self._last = now
        return now


def _how_far(inventory: "Inventory", name: str) -> str:
    from plasmacloud.vmc.service.vm_state import reason_of, state_of

    vm = inventory.vms.get(name)
    if vm is None:
        return f"{name} no longer exists"
    reason = reason_of(vm, inventory)
    return f"{name} is still {state_of(vm, inventory)}{f' ({safe(reason)})' if reason else ''}"


def _see(name: str) -> str:
    return f"see `plasma vm show {name}`"
