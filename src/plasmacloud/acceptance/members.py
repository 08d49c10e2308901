"""Sends the test's requests to the cluster's members. They are addressed by name, so no other machine is reached."""

import time
from collections.abc import Sequence
from typing import Final

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import Polling
from plasmacloud.cluster.acceptance.messages import FLUSH_ROUTE, ROUTES, AcceptanceStatus
from plasmacloud.cluster.machine_client import MachineClient
from plasmacloud.cluster.members import ListedMachine
from plasmacloud.lab.engine.status_poller import WaitTimeout

_STATUS_S: Final = 10.0


class Members:
    """The members that are online. Methods raise `PlasmaError`."""

    def __init__(self, members: Sequence[ListedMachine], tls: TlsFiles | None) -> None:
        self.urls = {each.name: each.status.url for each in members if each.status is not None}
        self.client = MachineClient(tls)

    async def aclose(self) -> None:
        await self.client.aclose()

    async def status(self, machine: str) -> AcceptanceStatus:
        return await self.client.call(AcceptanceStatus, "GET", self.urls[machine] + ROUTES, timeout_s=_STATUS_S)

    async def clock_offset_ns(self, machine: str) -> int:
        """Return what turns the machine's monotonic times into ours. An error makes them early, and outages longer."""
        offsets_ns = []
        for _ in range(3):
            sent_ns = time.monotonic_ns()
            offsets_ns.append(sent_ns - (await self.status(machine)).now_ns)
        return max(offsets_ns)

    async def wait_until_back(self, machine: str, within_s: float, *, ready: bool = False) -> AcceptanceStatus:
        """Wait until a machine answers and has no fault. With ``ready``, also wait for its roles."""
        problem = ""
        async for _ in Polling(within_s, 1.0):
            try:
                status = await self.status(machine)
            except PlasmaError as error:
                problem = str(error)
                continue
            problem = "its fault has not ended" if status.has_fault else "; ".join(status.problems if ready else ())
            if not problem:
                return status
        raise WaitTimeout(f"{machine} is not back after {within_s:g} s: {problem}")

    async def remove_flush_probe(self, machine: str) -> None:
        await self.client.send("DELETE", self.urls[machine] + FLUSH_ROUTE)
