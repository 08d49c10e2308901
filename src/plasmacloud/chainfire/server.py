"""One ChainFire member as a process: event loop, signal handling and client listener.

SIGTERM, SIGINT and SIGHUP shut the member down gracefully (see `running_member`), and it exits with 0. A
second signal exits at once, which is safe too (`base.signals`).
"""

import asyncio
import gc

import uvloop

from plasmacloud.base.address import Address
from plasmacloud.base.descriptors import connections_within, raise_descriptor_limit
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.base.memory.allocator import keep_large_buffers
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tls import ServerTls
from plasmacloud.chainfire.bootstrap.discovery_rpc import register_member
from plasmacloud.chainfire.bootstrap.identity import resolve_identity
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.datadir import read_directory_owner
from plasmacloud.chainfire.environment import Environment
from plasmacloud.chainfire.running_member import MemberSupervisor, RunningMember
from plasmacloud.chainfire.security import refuse_anonymous
from plasmacloud.chainfire.services.auth import AuthService
from plasmacloud.chainfire.services.auth_check import Access
from plasmacloud.chainfire.services.cluster import ClusterService
from plasmacloud.chainfire.services.election import ElectionService
from plasmacloud.chainfire.services.key_queue import KeyQueues
from plasmacloud.chainfire.services.kv import KvService, MaintenanceService
from plasmacloud.chainfire.services.lease import LeaseService
from plasmacloud.chainfire.services.lock import LockService
from plasmacloud.chainfire.services.watch import WatchService
from plasmacloud.chainfire.services.web import member_web
from plasmacloud.rpc.limits import Limits
from plasmacloud.rpc.server.health import HealthService, ServingStatus
from plasmacloud.rpc.server.reflection import ReflectionService
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable

_DRAIN_S = 3.0  # time that requests in progress get to finish at shutdown
_MONITORS = 64  # connections to the metrics addresses
_KEPT_BYTES = 16 << 20  # freed memory kept for the next large reply

_SERVICES = tuple(f"etcdserverpb.{name}" for name in ("KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth"))

log = get_logger("chainfire")


def run(config: ServerConfig) -> None:
    """Run a member until a signal stops it. Raises `ConfigError` or `StorageError` if it cannot start or continue."""
    keep_large_buffers(_KEPT_BYTES)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(config, Environment.production(config.security)))


async def _serve(config: ServerConfig, environment: Environment) -> None:
    must_have_users = config.needs_users_on
    if must_have_users is not None and read_directory_owner(config.data_dir) is None:
        refuse_anonymous(must_have_users)  # before the member founds or joins a cluster

    def listener(member: RunningMember) -> GrpcListener:
        nonlocal must_have_users
        if must_have_users is not None and not member.machine.users.enabled:
            refuse_anonymous(must_have_users)
        must_have_users = None  # A restart for a snapshot must not stop the member.
        return GrpcListener(member)

    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    stop_on_signals(stop.set, log=log)
    placing = loop.create_task(resolve_identity(config, environment))
    stopped = loop.create_task(stop.wait())
    try:
        await asyncio.wait({placing, stopped}, return_when=asyncio.FIRST_COMPLETED)
        if not placing.done():
            return
        config = placing.result()
    finally:
        for task in (placing, stopped):
            task.cancel()
        await asyncio.gather(placing, stopped, return_exceptions=True)
    await MemberSupervisor(config, environment, listener).run(stop)


def _limits(config: ServerConfig) -> Limits:
    """Return the RPC server limits, with the connection count capped by the open file limit."""
    wanted = Limits().max_connections
    connections = connections_within(raise_descriptor_limit(), wanted)
    if connections < wanted:
        log.warning("the open file limit reduces the maximum number of client connections", connections=connections)
    return config.limits.for_server(connections)


class GrpcListener:
    """The gRPC server for a member's services on its client address."""

    def __init__(self, member: RunningMember) -> None:
        config, replica, store = member.config, member.replica, member.store
        access = Access(replica, config.auth, by_certificate=config.security.client_auth)
        table = ServiceTable(access.check())
        founding = member.machine.cluster.founding_version
        register_member(table, config, disk=member.environment.disk, version=founding)
        KvService(replica, access, config.limits).register(table)
        LeaseService(replica, access).register(table)
        self._auth = AuthService(replica, access, bcrypt_cost=config.auth.bcrypt_cost)
        self._auth.register(table)
        self._watches = WatchService(replica, access, progress_s=config.limits.progress_interval_s)
        self._watches.register(table)
        queues = KeyQueues(table, member.machine.store, self._watches.local)
        LockService(queues).register(table)
        ElectionService(queues).register(table)
        ClusterService(replica, peer_scheme=config.security.peer_scheme).register(table)
        MaintenanceService(
            replica,
            size_bytes=lambda: (store.size_bytes(), store.in_use_bytes()),
            hand_over_timeout_s=2 * config.election_timeout_s,
            make_snapshot=member.make_snapshot,
            directory=member.data.snapshots,
            defragment=member.checkpointer.defragment,
        ).register(table)
        self._health = HealthService()
        self._health.register(table)
        table.set_batch_end(replica.wake)
        ReflectionService(table).register()
        self._config = config
        self._member = member
        member.state_check.on_corrupt = self._on_corrupt
        web = member_web(table, replica, member.store, member.wal, lambda: self._server)
        self._server = Server(table, limits=_limits(config), web=web.pages())
        self._monitor = Server(ServiceTable(), limits=Limits(max_connections=_MONITORS), web=web.monitoring_pages())

    async def open(self) -> None:
        """Start listening. Raises `ConfigError` if the address cannot be used."""
        config = self._config
        tls = config.security.for_clients()
        for address, secure in ((config.listen_client, True), *config.more_clients):
            await _listen(self._server, address, tls if secure else None, "clients", "--listen-client")
        for address, secure in config.listen_metrics:
            await _listen(self._monitor, address, tls if secure else None, "metrics", "--listen-metrics-urls")
        self._lead_if_alone()
        security = config.security
        log.info(
            "listening",
            clients=config.listen_client.url_with(security.client_scheme),
            peers=config.listen_peer.url_with(security.peer_scheme),
            client_certificates="required" if security.client_auth else "not required",
        )
        # The loaded state is long-lived, so exclude it from garbage collection. There is garbage to collect first only
        # after an in-process restart for a snapshot.
        if gc.get_freeze_count():
            gc.collect()
        gc.freeze()
        gc.set_threshold(50_000, 50, 100)

    def _lead_if_alone(self) -> None:
        """Start an election at once on a sole voter. A new founder waits, because peers may yet refuse it."""
        replica, founds = self._member.replica, self._member.wal.recovery.created
        if not founds and replica.raft.conf.all_voters() == {replica.member_id}:
            replica.raft.campaign()
            replica.wake()

    def _on_corrupt(self) -> None:
        """End all watches so that clients move to another member. `Access.check` refuses new calls."""
        self._watches.end()
        self.set_serving(False)

    def set_serving(self, serving: bool) -> None:
        sound = not self._member.state_check.is_corrupt
        status = ServingStatus.SERVING if serving and sound else ServingStatus.NOT_SERVING
        for service in ("", *_SERVICES):
            self._health.set(service, status)

    async def drain(self) -> None:
        self._watches.end()
        await self._server.close(_DRAIN_S)

    async def close(self) -> None:
        self._watches.end()
        self._auth.close()
        await self._server.close(0.0)
        await self._monitor.close(0.0)


async def _listen(server: Server, address: Address, tls: ServerTls | None, what: str, flag: str) -> None:
    hint = f"check {flag}: the port may be in use, or the address may not belong to this machine"
    with reported_as(ConfigError, f"cannot listen for {what} on {address}", hint=hint):
        await server.start(address.host, address.port, tls=tls)
