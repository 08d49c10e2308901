"""The controller as a task in each host's agent. One instance leads, and the others stand by."""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

from plasmacloud.control.loop import Companion, ElectedLoop
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.records import CONTROLLER_ELECTION, PREFIX

if TYPE_CHECKING:
    from plasmacloud.client import Client


async def run_controller(
    client: "Client",
    host_name: str,
    here_s: Callable[[], float] = lambda: math.inf,
    since_outage_s: Callable[[], float] = lambda: math.inf,
    since_quorum_loss_s: Callable[[], float] = lambda: math.inf,
    companion: Companion | None = None,
) -> None:
    """Campaign for leadership and run the VM controller while elected, until cancelled.

    See `Controller` for the three clocks, and `ElectedLoop` for ``companion``.
    """
    loop = ElectedLoop(
        client,
        election=CONTROLLER_ELECTION,
        identity=host_name,
        companion=companion,
        prefixes=[PREFIX],
        reconciler=Controller(
            host_name, here_s=here_s, since_outage_s=since_outage_s, since_quorum_loss_s=since_quorum_loss_s
        ),
    )
    await loop.run()
