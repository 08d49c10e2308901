"""The controller as a task in each host's agent. One instance leads, and the others stand by."""

import asyncio
import math
from collections.abc import Callable

from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client, ClientError, Mirror, RequestRefused, StatusCode
from plasmacloud.control.cluster_level import MAINTENANCE
from plasmacloud.control.loop import Companion, ElectedLoop
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.invariant_alerts import RETRY_REFUSED_S, raise_alert
from plasmacloud.vmc.model.invariants import Violation
from plasmacloud.vmc.model.records import CONTROLLER_ELECTION, PREFIX

_RETRY_S = 1.0


async def run_controller(
    client: Client,
    host_name: str,
    here_s: Callable[[], float] = lambda: math.inf,
    since_outage_s: Callable[[], float] = lambda: math.inf,
    since_quorum_loss_s: Callable[[], float] = lambda: math.inf,
    companion: Companion | None = None,
) -> None:
    """Campaign for leadership and run the VM controller while elected, until cancelled.

    See `Controller` for the three clocks, and `ElectedLoop` for ``companion``.
    """
    maintenance, alerts = _MaintenanceLock(), _Alerts()
    loop = ElectedLoop(
        client,
        election=CONTROLLER_ELECTION,
        identity=host_name,
        companion=companion,
        prefixes=[PREFIX],
        reconciler=Controller(
            host_name,
            here_s=here_s,
            since_outage_s=since_outage_s,
            since_quorum_loss_s=since_quorum_loss_s,
            in_maintenance=maintenance.is_held,
            on_violation=alerts.add,
        ),
    )
    tasks = [asyncio.create_task(job) for job in (maintenance.watch(client), alerts.publish(client))]
    try:
        await loop.run()
    finally:
        await cancel_all(*tasks)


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
