"""Carries out the requests of an acceptance test on this machine."""

import asyncio
import contextlib
import time
from typing import Final

from plasmacloud.base.address import parse_address
from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import CONFLICT, Problem
from plasmacloud.client import Client
from plasmacloud.cluster.acceptance.audit import audit
from plasmacloud.cluster.acceptance.drives import data_directories, measure_drive
from plasmacloud.cluster.acceptance.flush_probe import FlushProbe
from plasmacloud.cluster.acceptance.injector import Injector
from plasmacloud.cluster.acceptance.messages import (
    LOCK_PURPOSE,
    ROUTES,
    AcceptanceStatus,
    FaultKind,
    FaultRequest,
    FlushWrite,
    LinkSpeed,
    MachineSpeed,
)
from plasmacloud.cluster.acceptance.partition import peer_addresses
from plasmacloud.cluster.machine_client import MachineClient
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.records import MAINTENANCE
from plasmacloud.cluster.registration import Machine
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state, running_supervisor

_TRANSFER_S: Final = 1.0
_CONNECTS: Final = 5
_CONNECT_S: Final = 5.0


class AcceptanceService:
    """The caller has been authenticated as a member. Methods raise `Problem`, `PlasmaError` and `OSError`."""

    def __init__(self, client: Client, machine: Machine) -> None:
        self._client, self._machine = client, machine
        self._injector = Injector(machine.run_dir)
        self._starting = asyncio.Lock()
        self.flush_probe = FlushProbe(machine.name, machine.run_dir)

    def status(self) -> AcceptanceStatus:
        return AcceptanceStatus(
            boot_id=boot_id(),
            now_ns=time.monotonic_ns(),
            problems=self._state().problems,
            has_fault=self._injector.is_active,
            last_fault=self._injector.outcome(),
        )

    async def start_fault(self, request: FaultRequest, caller: str) -> None:
        """Audit a fault and begin it, provided that the caller's test holds the cluster's maintenance lock."""
        name = self._machine.name
        async with self._starting:
            if request.machine != name:
                raise Problem(CONFLICT, f"the fault is meant for {request.machine}, but this machine is {name}")
            if self._injector.is_active:
                raise Problem(CONFLICT, f"another fault is in progress on {name}")
            holder = await self._client.lock(MAINTENANCE).holder()
            if holder is None or holder.value != f"the {LOCK_PURPOSE} of {caller}".encode():
                raise Problem(CONFLICT, f"{caller} is not running an acceptance test", hint="use `plasma lab accept`")
            addresses = await self._peer_addresses() if request.kind is FaultKind.PARTITION else []
            await audit(self._client, caller, request.kind, f"{name} for {request.duration_s:g} s")
            self._injector.start(request, addresses)

    async def _peer_addresses(self) -> list[str]:
        hosts = {each.name: list(each.addresses.values()) for each in await list_machines(self._client)}
        own = hosts.pop(self._machine.name, [])
        return await asyncio.to_thread(peer_addresses, own, [host for each in hosts.values() for host in each])

    async def measure(self) -> MachineSpeed:
        """Measure each drive, and then the link from the next member in the order of names."""
        directories = await asyncio.to_thread(data_directories, self._state())
        drives = [await asyncio.to_thread(measure_drive, directory) for directory in directories]
        name = self._machine.name
        urls = {it.name: it.status.url for it in await list_machines(self._client) if it.status and it.name != name}
        if not urls:
            raise ConfigError("no other machine is online")
        peer = min(urls, key=lambda other: (other < name, other))
        return MachineSpeed(drives, await self._measure_link(peer, urls[peer]))

    async def _measure_link(self, peer: str, url: str) -> LinkSpeed:
        connects_s = []
        for _ in range(_CONNECTS):
            began_s = time.monotonic()
            _, writer = await asyncio.wait_for(asyncio.open_connection(*parse_address(url)), _CONNECT_S)
            connects_s.append(time.monotonic() - began_s)
            writer.close()
        async with contextlib.aclosing(MachineClient(self._machine.tls)) as machines:
            await machines.send("GET", f"{url}/livez")  # The TLS handshake is not measured.
            began_s, received = time.monotonic(), 0
            while not received or time.monotonic() < began_s + _TRANSFER_S:
                received += len(await machines.send("GET", f"{url}{ROUTES}/payload"))
            return LinkSpeed(peer, received / (time.monotonic() - began_s), min(connects_s) * 1e3)

    def write_block(self, request: FlushWrite) -> list[str]:
        """Write a block of the flush probe, and return the directories that have it. This method blocks."""
        state = self._state()
        if state.stopping:
            raise Problem(CONFLICT, "the machine is shutting down in order")
        if request.number == 1:
            self.flush_probe.begin(request.id, data_directories(state))
        self.flush_probe.write(request)
        return self.flush_probe.directories()

    def _state(self) -> MachineState:
        state = read_state(self._machine.run_dir) if running_supervisor(self._machine.run_dir) else None
        if state is None:
            raise ConfigError("`plasma server` is not running")
        return state
