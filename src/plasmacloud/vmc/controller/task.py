"""The controller as a task in each host's agent. One instance leads, and the others stand by."""

import asyncio
from collections.abc import Callable
from functools import partial

from plasmacloud.base.store_keys import MAINTENANCE
from plasmacloud.base.supervised import supervised
from plasmacloud.base.tasks import cancel_all, run_all
from plasmacloud.client import Client, ClientError, Leadership, Mirror, RequestRefused, StatusCode
from plasmacloud.control.loop import Companion, ElectedLoop
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.controller.restart.absences import Absences, Observer
from plasmacloud.vmc.controller.restart.probes import KeeperProbes
from plasmacloud.vmc.controller.termination import complete_terminations
from plasmacloud.vmc.controller.trash_expiry import expire_trash
from plasmacloud.vmc.model.invariant_alerts import RETRY_REFUSED_S, raise_alert
from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.records import ALIVE, CONTROLLER_ELECTION, PREFIX

_RETRY_S = 1.0


async def run_controller(
    client: Client,
    host_name: str,
    observer: Callable[[], Observer] = Observer,
    companion: Companion | None = None,
) -> None:
    """Campaign for leadership and run the VM controller while elected, until cancelled.

    See `Controller` for ``observer``, and `ElectedLoop` for ``companion``.
    """
    maintenance, alerts, probes = _MaintenanceLock(), _Alerts(), KeeperProbes()
    controller = Controller(
        host_name, observer=observer, probe=probes, in_maintenance=maintenance.is_held, on_violation=alerts.add
    )

    async def accompany(client: Client, leadership: Leadership) -> None:
        jobs: dict[str, Companion] = {"completing deletions": complete_terminations, "emptying the trash": expire_trash}
        if companion is not None:
            jobs["tracking tasks"] = companion
        await run_all(*(supervised(what, partial(job, client, leadership)) for what, job in jobs.items()))

    loop = ElectedLoop(
        client,
        election=CONTROLLER_ELECTION,
        identity=host_name,
        companion=accompany,
        prefixes=[PREFIX],
        reconciler=controller,
    )
    jobs = (
        supervised("watching the maintenance lock", partial(maintenance.watch, client)),
        supervised("publishing alerts", partial(alerts.publish, client)),
        supervised("following the hosts' leases", partial(_follow_leases, client, controller.absences)),
    )
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        await loop.run()
    finally:
        await cancel_all(*tasks)
        await probes.close()


async def _follow_leases(client: Client, absences: Absences) -> None:
    """Tell the controller of each new lease, because it sees no records while it stands by."""
    while True:
        try:
            async with client.mirror([ALIVE]) as mirror:
                while True:
                    revision = mirror.revision
                    for key, lease in mirror.current.items():
                        absences.note_lease(key.removeprefix(ALIVE), lease.mod_revision)
                    await mirror.changed(revision)
        except ClientError:
            await asyncio.sleep(_RETRY_S)


class _Alerts:
    """Raises the alerts of the controller, which does no I/O itself."""

    def __init__(self) -> None:
        self._pending: dict[str, Violation] = {}  # by VM
        self._added = asyncio.Event()

    def add(self, violation: Violation) -> None:
        self._pending[violation.vm] = violation
        self._added.set()

    async def publish(self, client: Client) -> None:
        while await self._added.wait():
            self._added.clear()
            pending, self._pending = self._pending, {}
            for violation in pending.values():
                await raise_alert(client, violation)
            await asyncio.sleep(RETRY_REFUSED_S)


class _MaintenanceLock:
    """Watches the lock that upgrades and drills hold. In the controller's mirror, it would widen the watched range."""

    def __init__(self) -> None:
        self._mirror: Mirror | None = None

    def is_held(self) -> bool:
        return self._mirror is not None and bool(self._mirror.current)

    async def watch(self, client: Client) -> None:
        while True:
            try:
                async with client.mirror([MAINTENANCE]) as self._mirror:
                    await asyncio.Event().wait()
            except ClientError as error:
                if isinstance(error, RequestRefused) and error.code == StatusCode.PERMISSION_DENIED:
                    return  # This store user is limited to PlasmaVMC's keys.
                await asyncio.sleep(_RETRY_S)
