"""The source side of a live migration.

QEMU copies all memory, then repeatedly the pages changed since, until the rest is small enough to copy with the guest
paused. A guest that changes its memory faster than it is copied is throttled (auto-converge), unless the move is
optional. With the return path on, QEMU reports completion only after the target has loaded the whole state. If anything
fails before that, including a refusal of the very last device, the guest keeps running here.
"""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import run_cleanup
from plasmacloud.client import Client, ClientError
from plasmacloud.vmc.host.agent.tls import HostTls, NoCertificate
from plasmacloud.vmc.host.protocol import GuestView
from plasmacloud.vmc.host.qemu.convergence import FIRST_PAUSE_MS, Convergence
from plasmacloud.vmc.host.qemu.hardware_probe import running_hardware
from plasmacloud.vmc.host.qemu.migration_sockets import shut_down_sockets
from plasmacloud.vmc.host.qemu.monitor import FINAL, GuestMonitor, MonitorError, connect
from plasmacloud.vmc.host.qemu.multifd import set_channels
from plasmacloud.vmc.model.migration_settings import MAX_BANDWIDTH, read_bandwidth
from plasmacloud.vmc.model.records import DEPARTURES, Departure, MigrationTarget, Owner, Phase, encode_record

_PROGRESS_S: Final = 1.0
_SETUP_S: Final = 2.0
_AGAIN_S: Final = 0.1
_THROTTLING: Final = {"cpu-throttle-initial": 30, "cpu-throttle-increment": 20, "cpu-throttle-tailslow": True}
"""Auto-converge, in percent of CPU time. Each step takes two passes over memory, so QEMU's steps of 10 are slow."""
SWITCHOVER_S: Final = 10.0
"""How long the guest stays paused for a target that does not confirm that it has loaded the state."""
_LOSES_PAGES: Final = (9,)
"""Older QEMU versions lose writes of an emulated guest during live migration, so the guest must be paused."""


log = get_logger("agent")


def must_pause(accelerator: str, version: tuple[int, ...]) -> bool:
    """Return whether the guest must be paused for the whole migration."""
    return accelerator != "kvm" and version < _LOSES_PAGES


class OutgoingMigrations:
    """The outgoing migrations of this host. ``changed`` is set when one finishes."""

    def __init__(
        self,
        client: Client,
        host: str,
        monitor_path: Callable[[GuestView], str],
        changed: asyncio.Event,
        *,
        accelerator: str,
        tls: HostTls,
    ) -> None:
        self._client = client
        self._host = host
        self._monitor_path = monitor_path
        self._changed = changed
        self._accelerator = accelerator
        self._tls = tls
        self._copies: dict[str, tuple[int, asyncio.Task[None]]] = {}  # by VM: the migration's generation
        self._own: dict[str, tuple[str, int]] = {}  # by VM: the UUID and generation of this agent's last migration

    def check(self, vm: str, owner: Owner | None) -> None:
        """Cancel and forget the VM's migration once the owner record no longer requests it."""
        if vm in self._copies:
            generation, task = self._copies[vm]
            if owner is None or owner.phase is not Phase.MIGRATING or owner.next_generation != generation:
                if not task.cancelling():  # a second cancel would interrupt the cleanup in QEMU
                    task.cancel()
                if task.done():
                    del self._copies[vm]

    def keep_only(self, vms: set[str]) -> None:
        """Cancel and forget the migrations of all other VMs."""
        for vm in self._copies.keys() - vms:
            self.check(vm, None)

    def has(self, vm: str) -> bool:
        """Return whether a migration of the VM was started. If so, only the controller may resume the guest."""
        return vm in self._copies

    def is_orphaned(self, guest: GuestView, departure: Departure | None) -> bool:
        """Return whether QEMU may still be sending a migration that a previous agent process started."""
        if departure is None or departure.complete or departure.problem or departure.uuid != guest.uuid:
            return False
        return guest.generation < departure.generation and (guest.uuid, departure.generation) != self._own.get(guest.vm)

    async def give_up(self, guest: GuestView, departure: Departure) -> Departure:
        """Cancel an orphaned migration, since its progress is unknown. Return the departure record to write."""

        def disconnect() -> None:
            if departure.address:
                shut_down_sockets(guest.pid, departure.address)

        with contextlib.suppress(MonitorError):
            async with connect(self._monitor_path(guest)) as monitor:
                await _cancel(monitor, disconnect)
        disconnect()  # A blocked QEMU accepts no monitor connection.
        problem = "the agent was restarted during the migration"
        log.info("migration ended", vm=guest.vm, problem=problem)
        return replace(departure, problem=problem)

    def begin(
        self, guest: GuestView, arrival: MigrationTarget, tasks: asyncio.TaskGroup, *, throttle: bool = True
    ) -> None:
        """Start migrating the guest to ``arrival``, at most once."""
        if guest.vm in self._copies:
            return
        task = tasks.create_task(self._attempt(guest, arrival, throttle=throttle))
        task.add_done_callback(lambda _: self._changed.set())
        self._copies[guest.vm], self._own[guest.vm] = (arrival.generation, task), (guest.uuid, arrival.generation)

    async def _attempt(self, guest: GuestView, arrival: MigrationTarget, *, throttle: bool) -> None:
        try:
            await self._copy(guest, arrival, throttle=throttle)
        except (MonitorError, NoCertificate) as error:
            await self._say(guest, _departure(arrival, self._host, problem=str(error)))
        except Exception as error:  # a bug triggered by one VM must not affect the others
            log.error("migration failed with an internal error", vm=guest.vm, exc_info=True)
            await self._say(guest, _departure(arrival, self._host, problem=f"internal error: {error}"))

    async def _copy(self, guest: GuestView, arrival: MigrationTarget, *, throttle: bool) -> None:
        if (hardware := running_hardware(guest)) != arrival.hardware:
            problem = f"{arrival.host} provides hardware version {arrival.hardware}, but the VM runs with {hardware}"
            await self._say(guest, _departure(arrival, self._host, problem=problem))
            return
        await self._say(guest, _departure(arrival, self._host))
        log.info(
            "starting live migration", vm=guest.vm, to=arrival.host, address=arrival.address, channels=arrival.channels
        )
        disconnect = functools.partial(shut_down_sockets, guest.pid, arrival.address)
        async with connect(self._monitor_path(guest)) as monitor:
            try:
                credentials = await self._tls.add_for_source(monitor, guest, arrival)
                # QEMU may have been upgraded on this host since the guest started.
                version = (await monitor.execute("query-version"))["qemu"]
                pause = must_pause(self._accelerator, (version["major"], version["minor"]))
                await self._limit_bandwidth(monitor)
                await set_channels(monitor, arrival.channels)
                stopped_ns = await _begin(monitor, arrival.address, credentials, pause=pause, throttle=throttle)
                samples = senders = 0
                async for status in _follow(monitor, disconnect, throttle=throttle):
                    samples += 1
                    senders += sum(not task.done() for _, task in self._copies.values())
                    departure = _read(arrival, self._host, status, stopped_ns)
                    await self._say(guest, replace(departure, concurrency=round(senders / samples, 2)))
                    if status.get("status") == "active":
                        await self._limit_bandwidth(monitor)
            except (asyncio.CancelledError, MonitorError):  # It is no longer wanted, or QEMU is blocked in sending.
                with contextlib.suppress(MonitorError):
                    await run_cleanup(_cancel(monitor, disconnect))
                raise

    async def _limit_bandwidth(self, monitor: GuestMonitor) -> None:
        """Apply the cluster's current limit. If the store does not answer, QEMU keeps its limit until the next call."""
        with contextlib.suppress(ClientError):
            bandwidth = await read_bandwidth(self._client)
            await monitor.execute("migrate-set-parameters", {"max-bandwidth": bandwidth or MAX_BANDWIDTH})

    async def _say(self, guest: GuestView, departure: Departure) -> None:
        """Write the departure record, retrying until it succeeds because the guest may be paused."""
        if departure.complete or departure.problem:
            log.info("migration ended", vm=guest.vm, problem=departure.problem or "none")
        told = False
        while True:
            try:
                await self._client.put(DEPARTURES + guest.vm, encode_record(departure))
                return
            except ClientError as error:
                if not told:
                    log.warning("cannot store migration progress; retrying", vm=guest.vm, problem=str(error))
                told = True
                await asyncio.sleep(_AGAIN_S)


async def _cancel(monitor: GuestMonitor, disconnect: Callable[[], None]) -> None:
    """Cancel the migration. Its sockets are shut down first, because QEMU may be blocked on a silent target."""
    # During the setup, the channels synchronize, and those that are still connecting would stay open.
    with contextlib.suppress(TimeoutError, MonitorError):
        async with asyncio.timeout(_SETUP_S):
            while (await monitor.execute("query-migrate")).get("status") == "setup":
                await monitor.migration_status(within_s=_AGAIN_S)
    disconnect()
    await monitor.break_migration()  # This covers established connections even without ptrace permission.
    await monitor.execute("migrate_cancel")


async def _begin(
    monitor: GuestMonitor, address: str, credentials: dict[str, object], *, pause: bool, throttle: bool = True
) -> int:
    """Start the migration. Return the time at which the guest was paused, or 0 if it keeps running."""
    states = {"events": True, "return-path": True, "auto-converge": throttle}
    capabilities = [{"capability": name, "state": state} for name, state in states.items()]
    await monitor.execute("migrate-set-capabilities", {"capabilities": capabilities})
    limits: dict[str, object] = {"downtime-limit": FIRST_PAUSE_MS}
    limits |= {**_THROTTLING, **credentials}
    await monitor.execute("migrate-set-parameters", limits)
    stopped_ns = 0
    if pause:
        stopped_ns = time.time_ns()
        await monitor.execute("stop")
    await monitor.execute("migrate", {"uri": f"tcp:{address}"})
    return stopped_ns


async def _follow(
    monitor: GuestMonitor, disconnect: Callable[[], None], *, throttle: bool = True
) -> AsyncIterator[dict[str, Any]]:
    """Yield the migration status every second, and finally its outcome.

    The migration is cancelled if the guest's disk fails, because the guest cannot be resumed during a migration, if
    the target hangs during the switchover, and if it does not converge.
    """
    convergence, allowed_ms, problem = Convergence(throttle=throttle), FIRST_PAUSE_MS, ""
    told_s = running_s = time.monotonic()
    not_converging = False
    while True:
        status = await monitor.migration_status(within_s=_PROGRESS_S)
        now_s = time.monotonic()
        if status.get("status") in FINAL:
            yield {**status, "error-desc": problem, "not-converging": not_converging} if problem else status
            return
        if not problem:
            guest = (await monitor.execute("query-status")).get("status")
            running_s = running_s if guest == "finish-migrate" else now_s
            if guest == "io-error":
                problem = "the VM's disk could not be reached"
            elif now_s > running_s + SWITCHOVER_S:
                problem = f"the target did not confirm the switchover within {SWITCHOVER_S:g} s"
            elif guest == "running":
                problem = convergence.observe(status, now_s)
                not_converging = bool(problem)
            if problem:
                await _cancel(monitor, disconnect)
        if now_s >= told_s + _PROGRESS_S:
            told_s = now_s
            yield status
        if (pause_ms := convergence.allowed_pause_ms) != allowed_ms:
            allowed_ms = pause_ms
            await monitor.execute("migrate-set-parameters", {"downtime-limit": pause_ms})


def _departure(arrival: MigrationTarget, host: str, **more: Any) -> Departure:
    return Departure(uuid=arrival.uuid, generation=arrival.generation, host=host, address=arrival.address, **more)


def _read(arrival: MigrationTarget, host: str, status: dict[str, Any], stopped_ns: int) -> Departure:
    """Convert the result of QEMU's `query-migrate` to a departure record."""
    memory, ended = status.get("ram", {}), status.get("status")
    if ended in ("failed", "cancelled"):
        unexplained = (
            f"{arrival.host} did not load the VM's state" if ended == "failed" else "the migration was aborted"
        )
        problem, not_converging = status.get("error-desc", unexplained), status.get("not-converging")
        return _departure(arrival, host, problem=problem, not_converging=not_converging)
    complete = ended == "completed"
    since_ns = stopped_ns or time.time_ns() - int(status.get("downtime", 0)) * 1_000_000
    return _departure(
        arrival,
        host,
        copied_bytes=memory.get("transferred", 0),
        left_bytes=memory.get("remaining", 0),
        throttle_percent=status.get("cpu-throttle-percentage", 0),
        elapsed_ms=status.get("total-time", 0),
        complete=complete,
        stopped_ns=since_ns if complete else 0,
    )
