"""The supervisor behind `plasma network serve`. Its tasks run concurrently and do not wait for each other."""

import asyncio
import contextlib
import fcntl
import secrets
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, ClientError, Txn, mod_revision, put
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.interfaces import has_carrier, interfaces
from plasmacloud.common.network_model.nics import VM_INTERFACE_PREFIX
from plasmacloud.common.network_model.records import Host, HostStatus, ProcessStatus
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.control.cluster_level import check_release, keep_level
from plasmacloud.control.condition_publisher import publish_conditions
from plasmacloud.control.duties import announce, repeat
from plasmacloud.control.zone_records import REFRESH_S, read_zone
from plasmacloud.prismnet.chassis import Chassis
from plasmacloud.prismnet.config import HostConfig, name_servers
from plasmacloud.prismnet.controller import Controller
from plasmacloud.prismnet.credentials import HostCredentials
from plasmacloud.prismnet.databases import Databases
from plasmacloud.prismnet.handover import Handover
from plasmacloud.prismnet.membership import Membership
from plasmacloud.prismnet.path_monitor import PathMonitor
from plasmacloud.prismnet.port_zones import PortZones
from plasmacloud.prismnet.schema_upgrade import SchemaUpgrade
from plasmacloud.prismnet.southbound_selection import SouthboundSelector
from plasmacloud.prismnet.tunnel_filter import TunnelFilter

_TURN_S: Final = 0.1
_SLOW_TURN_S: Final = 0.5
_CREDENTIALS_S: Final = 2.0
"""How long a start waits for the store before it uses the credentials of the last run."""

log = get_logger("network")


async def serve(client: Client, config: HostConfig) -> None:
    """Run OVN on this host until cancelled. Raises `PlasmaError` if it cannot start."""
    with contextlib.ExitStack() as stack:
        try:
            config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            fcntl.flock(stack.enter_context((config.directory / "lock").open("a")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(f"another `plasma network serve` uses {config.directory}") from None
        except OSError as error:
            raise ConfigError(f"cannot use {config.directory}: {error.strerror}") from None
        if config.tls is None:
            await _Supervisor(client, config).run()
            return
        credentials = HostCredentials(client, config.directory, config.tls)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(credentials.update(), _CREDENTIALS_S)
        while True:
            await _serve_until_changed(client, config, credentials)


async def _serve_until_changed(client: Client, config: HostConfig, credentials: HostCredentials) -> None:
    files = credentials.files
    supervisor = _Supervisor(client, msgspec.structs.replace(config, tls=files))
    await run_until_first_ends(supervisor.run(lambda: credentials.files != files), credentials.changed())


def check_newcomer(config: HostConfig, state: NetworkState) -> None:
    """Raise `ConfigError` if this host's configuration conflicts with a registered host."""
    for name, other in state.hosts.items():
        hint = f"if that host is permanently gone, run `plasma network remove-host {name}`"
        if name == config.name:
            if other.address != config.address:
                raise ConfigError(f"the host at {other.address} is already named {name}", hint=hint)
        elif is_loopback(other.address) or is_loopback(config.address):
            raise ConfigError(f"{name} is also registered, but a loopback --address supports only one host", hint=hint)
        elif other.address == config.address or other.tunnel_address == str(config.tunnel_address.ip):
            raise ConfigError(f"{name} has the same address or tunnel address", hint=hint)
        elif name in state.central.voters and state.central.voters[name].tls != (config.tls is not None):
            raise ConfigError(f"this host and {name} must both use TLS, or neither", hint=hint)


class _Supervisor:
    def __init__(self, client: Client, config: HostConfig) -> None:
        self._client = client
        self._config = config
        self._chassis = Chassis(config)
        self._filter = TunnelFilter(config)
        self._databases = Databases(config)
        self._membership = Membership(config, client, self._databases)
        self._schemas = SchemaUpgrade(config, client, self._databases)
        self._steering = SouthboundSelector(config, self._chassis, self._membership.central)
        self._paths = PathMonitor(client, config, lambda: self._chassis.sessions)
        self._local = self._chassis.conf, self._chassis.vswitchd, self._chassis.controller
        self._central = self._databases.northd, *self._databases.servers.values()
        self._registered: Host | None = None
        self._zone = ""
        self._name_servers: tuple[str, ...] = ()
        self._incarnation = secrets.token_hex(8)

    async def run(self, has_successor: Callable[[], bool] = lambda: False) -> None:
        """Run all tasks. A host that has never joined starts nothing until it has registered in the store.

        The switch keeps forwarding after the end if VMs use it, or if another supervisor is about to adopt it.
        """
        if not self._membership.central.voters:
            await self._enter()
        await self._databases.detect_flags()
        await self._membership.resume()
        await self._chassis.start()
        log.info("serving", host=self._config.name, datapath="userspace" if self._config.userspace else "kernel")
        try:
            await run_until_first_ends(
                *(repeat(f"running {each.name}", each.run, 1.0) for each in (*self._local, *self._central)),
                repeat("setting up the switch", self._chassis.step, _TURN_S),
                repeat(
                    "filtering the tunnels", lambda: self._filter.admit(self._membership.tunnel_addresses), _SLOW_TURN_S
                ),
                repeat("following the leaders", self._databases.follow_leaders, _TURN_S / 2),
                repeat("checking schemas", lambda: self._schemas.step(self._membership.central.cluster), _SLOW_TURN_S),
                repeat("finding the gateways", self._databases.find_gateways, _SLOW_TURN_S),
                repeat("reading the health checks", self._databases.find_failed_checks, _SLOW_TURN_S),
                repeat("selecting a southbound server", lambda: self._steering.step(self._membership.central), _TURN_S),
                self._with_store(),
            )
        finally:
            for daemon in self._central:
                await daemon.stop()
            if nics := [name for name in interfaces() if name.startswith(VM_INTERFACE_PREFIX) and has_carrier(name)]:
                log.warning("leaving the switch running for local VMs; the next start adopts it", vms=len(nics))
            elif not has_successor():
                await self._chassis.stop()
                await self._filter.remove()

    async def _with_store(self) -> None:
        await self._enter()
        controller = Controller(self._client, self._databases.clients["nb"], lambda: self._databases.status["nb"])
        name, zones = self._config.name, PortZones(self._config.directory)
        handover = Handover(self._client, name, zones)
        await run_until_first_ends(
            repeat("reading the host's settings", self._read_settings, REFRESH_S),
            repeat("probing the uplinks and tunnels", self._paths.run, _SLOW_TURN_S),
            announce(self._client, records.PATHS + name, self._paths.report, every_s=_TURN_S),
            publish_conditions(self._client, name, "network", self._paths.conditions),
            repeat("sending tracked connections", handover.send, _TURN_S),
            repeat("receiving tracked connections", handover.receive, _TURN_S),
            repeat("registering", self._register, _TURN_S),
            repeat("updating the database membership", self._membership.step, _SLOW_TURN_S),
            repeat("writing the northbound database", controller.run, _TURN_S / 2),
            keep_level(self._client),
            announce(self._client, records.STATUS + name, self._status, every_s=_TURN_S),
        )

    async def _enter(self) -> None:
        """Register this host, waiting for the store if necessary. Raises `ConfigError`."""
        while self._registered is None:
            try:
                await check_release(self._client)
                await self._read_settings()
                before = (await read_state(self._client, records.HOSTS)).hosts.get(self._config.name)
                self._paths.resume(before.failed_uplinks if before else ())
                await self._register()
            except ClientError as error:
                log.warning("waiting for the store", problem=str(error))
                await asyncio.sleep(_SLOW_TURN_S)

    async def _read_settings(self) -> None:
        self._name_servers, self._chassis.mtu = name_servers(), self._chassis.tunnel_mtu() or self._chassis.mtu
        self._zone = await read_zone(self._client, self._config.name)

    async def _register(self) -> None:
        config, key = self._config, records.HOSTS + self._config.name
        failed = tuple(
            name for name, it in config.uplinks.items() if self._paths.has_failed(name) or not has_carrier(it)
        )
        host = Host(
            config.address,
            str(config.tunnel_address.ip),
            tuple(name for name in config.uplinks if name not in failed),
            zone=self._zone,
            failed_uplinks=failed,
            mtu=self._chassis.mtu,
            name_servers=self._name_servers,
        )
        if host != self._registered or not self._membership.is_registered:
            state = await read_state(self._client, records.HOSTS, records.CENTRAL)
            check_newcomer(config, state)
            txn = Txn().when(mod_revision(key) == state.written_at(key)).then(put(key, msgspec.json.encode(host)))
            if state.hosts.get(config.name) == host or (await self._client.txn(txn)).succeeded:
                self._registered = host

    def _status(self) -> bytes:
        pieces = self._databases.pieces() | {daemon.name: daemon.piece for daemon in self._local}
        if pieces["controller"].works and not self._steering.connected:
            pieces["controller"] = ProcessStatus("not connected", pieces["controller"].restarts)
        chassis = self._chassis
        if chassis.setup_problem:
            pieces["vswitchd"] = ProcessStatus(f"cannot start: {chassis.setup_problem}")
        status = HostStatus(
            pieces,
            chassis.revision,
            chassis.unreachable,
            self._databases.gateways,
            self._incarnation,
            chassis.guard_problem,
            self._schemas.installed,
            self._databases.failed_checks,
            "" if self._config.userspace else self._filter.problem,  # That datapath discards strangers itself.
        )
        return encode_registration(status)
