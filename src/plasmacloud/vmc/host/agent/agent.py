"""The agent's main loop. The agent does all host work that is complex or may fail, so that the keeper does not.

It is stateless: the desired state comes from the store and the running state from the keeper, so it can be killed at
any time and its successor continues. Its tasks are independent: consoles work without the store, and guests are
reconciled whichever host is the controller.
"""

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from plasmacloud.base.logging import get_logger
from plasmacloud.base.release_levels import LevelError
from plasmacloud.base.tls import ServerTls
from plasmacloud.client import ClientError
from plasmacloud.client.leases import boottime_s
from plasmacloud.control.cluster_level import keep_level
from plasmacloud.control.condition_publisher import publish_conditions
from plasmacloud.vmc.controller.restart.absences import Observer, Outage
from plasmacloud.vmc.controller.task import run_controller
from plasmacloud.vmc.host.agent.console_server import ConsoleServer
from plasmacloud.vmc.host.agent.gateways import Gateways
from plasmacloud.vmc.host.agent.guest_loop import GuestLoop
from plasmacloud.vmc.host.agent.host_stop import follow_stop
from plasmacloud.vmc.host.agent.interruption_recorder import InterruptionRecorder
from plasmacloud.vmc.host.agent.keeper_client import KeeperClient
from plasmacloud.vmc.host.agent.keeper_watch import KeeperWatch
from plasmacloud.vmc.host.agent.lease_support import LeaseSupport
from plasmacloud.vmc.host.agent.networks import Networks
from plasmacloud.vmc.host.agent.plugged_devices import PluggedDevices
from plasmacloud.vmc.host.agent.registration import Registration
from plasmacloud.vmc.host.agent.storage_reachability import DiskReach
from plasmacloud.vmc.host.ceph.supervisor import supervise_pools
from plasmacloud.vmc.host.checks.beacon_sockets import exchange_beacons
from plasmacloud.vmc.host.checks.beacons import Beacons
from plasmacloud.vmc.host.checks.host_checks import HostChecks
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.passthrough.assignment import HostDevices
from plasmacloud.vmc.host.progress.watch import ProgressWatch
from plasmacloud.vmc.host.protocol import View
from plasmacloud.vmc.host.qemu.capabilities import InstalledQemu
from plasmacloud.vmc.host.usage.sampler import UsageSampler
from plasmacloud.vmc.model.records import PREFIX
from plasmacloud.vmc.model.store_identity import (
    RollbackMarker,
)
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.tasks.tracker import track_tasks
from plasmacloud.vmc.tls_credentials import TlsCredentials, is_complete

_STORE_AGAIN_S = 0.3
_FAILED_AGAIN_S = 3.0

log = get_logger("agent")


async def run_agent(config: AgentConfig) -> None:
    """Run the agent until the keeper exits."""
    data_dir = DataDir(Path(config.host.data_dir))
    qemu = find_qemu()
    changed = asyncio.Event()
    async with (
        config.host.store.connect() as client,
        KeeperClient(data_dir.socket_path("keeper.sock"), changed) as keeper,
    ):
        client.share_watch([PREFIX])
        listener = socket.socket(fileno=config.console_fd)
        files = config.host.store.tls_files
        tls = ServerTls(files, require_client=True, protocols=("http/1.1",)) if config.host.tls else None
        plugged = PluggedDevices(data_dir, lambda: gateways.changed.set())  # A NIC may need the switch.
        gateways: Gateways = Gateways(data_dir, lambda: keeper.guests, plugged)
        credentials = TlsCredentials(files, data_dir.path / "tls") if is_complete(files) else None
        progress = ProgressWatch(PoolTls(credentials), changed)
        devices = HostDevices(config.host.devices, lambda: plugged.held_by(keeper.view.guests), data_dir=data_dir.path)
        guests = GuestLoop(
            config,
            qemu,
            client,
            keeper,
            data_dir,
            changed,
            listener.getsockname()[0],
            plugged,
            gateways.probe,
            progress,
            devices,
        )
        usage = UsageSampler(data_dir, lambda: keeper.guests, guests.monitor_of, lambda it: plugged.of(it).devices)
        consoles = ConsoleServer(data_dir, lambda: keeper.guests, gateways, tls, usage)

        reach = DiskReach(client, PoolTls(credentials), config.host.name)
        installed = InstalledQemu(qemu, config.accelerator, data_dir.path)
        registration = Registration(
            config, installed, client, listener.getsockname()[0], reach, lambda: keeper.view.stopping, devices
        )
        beacons = registration.beacons
        networks = Networks(config, client, keeper, gateways, plugged, data_dir, listener.getsockname()[0])

        async def look_after_guests() -> None:
            await registration.done.wait()
            await guests.run()

        checks = HostChecks(config, qemu, keeper, plugged, devices)
        interruptions = InterruptionRecorder(client, config.host.name, keeper)
        parts = {
            "keeper watchdog": KeeperWatch(keeper, data_dir, config.host.lease_ttl_s).run,
            "lease support": LeaseSupport(config, client, keeper).run,
            "consoles": lambda: consoles.run(listener.dup()),
            "usage": usage.run,
            "host stop": lambda: follow_stop(config.host.name, client, keeper, registration),
            "QEMU updates": installed.run,
            "registration": registration.run,
            "heartbeat": lambda: registration.then(registration.heartbeat.run),
            "health checks": lambda: registration.then(checks.run),
            "guest pauses": interruptions.watch_guests,
            "interruptions": lambda: registration.then(interruptions.publish),
            "release level": lambda: registration.then(lambda: keep_level(client)),
            "store rollbacks": RollbackMarker(client).run,
            "links": registration.link_watch.run,
            "beacons": lambda: exchange_beacons(beacons, lambda: _lacks_lease(keeper)),
            "storage reachability": reach.run,
            "guests": look_after_guests,
            "guest progress": lambda: progress.run(guests.running_guests),
            "guest conditions": lambda: publish_conditions(
                client, config.host.name, "guests", lambda: progress.conditions
            ),
            "Ceph pools": lambda: registration.then(lambda: supervise_pools(config, client, listener.getsockname()[0])),
            "networks": networks.run,
            "controller": lambda: registration.if_release_fits(
                lambda: run_controller(client, config.host.name, lambda: _observer(keeper.view, beacons), track_tasks)
            ),
        }
        running = [asyncio.create_task(_persist(name, part)) for name, part in parts.items()]
        try:
            await keeper.gone.wait()
        finally:
            for task in running:
                task.cancel()
            await asyncio.wait(running)


def _lacks_lease(keeper: KeeperClient) -> bool:
    """Return whether the keeper wants the lease that it had, and cannot renew it."""
    return keeper.view.misses_lease and not keeper.gone.is_set()


def _observer(view: View, beacons: Beacons) -> Observer:
    now_s = boottime_s()
    outage = Outage(view.outage_revision, now_s - view.outage_ended_s if view.outage_ended_s else 0.0)
    return Observer(
        uptime_s=now_s - view.since_s,
        rejoined_ago_s=view.since_outage_s(now_s),
        outage=outage if view.outage_revision else None,
        last_beacon=lambda incarnation: beacons.last_of(incarnation, time.monotonic()),
    )


async def _persist(name: str, part: Callable[[], Awaitable[None]]) -> None:
    """Run one agent task until cancelled, restarting it after any failure so that the other tasks are unaffected."""
    problem = ""
    while True:
        try:
            await part()
            problem = ""
            await asyncio.sleep(_STORE_AGAIN_S)
        except ClientError as error:  # retry until the store answers
            if str(error) != problem:
                problem = str(error)
                log.warning(f"{name}: waiting for the store", problem=problem)
            await asyncio.sleep(_STORE_AGAIN_S)
        except LevelError as error:
            if str(error) != problem:
                problem = str(error)
                log.error(f"{name}: {problem}", hint=error.hint)
            await asyncio.sleep(_FAILED_AGAIN_S)
        except Exception:
            log.error(f"{name}: task failed; restarting it", exc_info=True)
            await asyncio.sleep(_FAILED_AGAIN_S)
