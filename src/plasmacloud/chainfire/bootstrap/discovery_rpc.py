"""Network and disk I/O for the `discovery` protocol (``--bootstrap-expect``).

Each machine serves one RPC on its client port, in which both sides exchange their reports, and calls every known
machine several times a second. A promise is written to disk before it is sent.
"""

import asyncio
from collections.abc import Iterable

import msgspec
from google.protobuf.message import DecodeError

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.bootstrap.discovery import Decision, Founders, Machine, Report, Step, common_version, decide
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.datadir import PROMISE_NOTE, write_note
from plasmacloud.raft_storage.disk import Disk
from plasmacloud.raft_storage.small_files import read_file
from plasmacloud.rpc.client.channel import Channel
from plasmacloud.rpc.proto import formation_pb2
from plasmacloud.rpc.server.routes import Call
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode

EXCHANGE = "/plasmacloud.chainfire.v1.Formation/Exchange"
_ROUND_S = 0.2
_CALL_S = 1.0
_SETTLED_S = 1.0  # propose only after no new machine was discovered for this long
_REMIND_S = 10.0
_MAX_MACHINES = 256  # limit on the machines contacted, however many the peers report

log = get_logger("formation")


class Formed(msgspec.Struct, frozen=True):
    """The bootstrap result: the founders and version of a new cluster, or the client addresses of one to join."""

    founders: Founders = ()
    version: int = 0
    join: tuple[Address, ...] = ()


def register_member(table: ServiceTable, config: ServerConfig, *, disk: Disk, version: int) -> None:
    """Register the RPC that tells bootstrapping machines that a cluster exists. ``version`` is its initial version."""
    own = Machine(config.member.name, config.member.peer, _client_address(config))
    report = Report(own, expect=config.expect, promised=_read_promise(config, disk), member=True, version=version)

    def exchange(call: Call, _body: bytes) -> None:
        call.reply(_encode(report, [own]).SerializeToString())

    table.unary(EXCHANGE, exchange)


async def form(config: ServerConfig, *, disk: Disk) -> Formed:
    """Run the protocol until this machine can found or join a cluster.

    There is no timeout; the log shows which machines are missing. Raises `ConfigError` for conflicting settings.
    """
    forming = _Forming(config, disk)
    await forming.listen()
    try:
        return await forming.agree()
    finally:
        await forming.close()


class _Forming:
    def __init__(self, config: ServerConfig, disk: Disk) -> None:
        self._config = config
        self._disk = disk
        own = Machine(config.member.name, config.member.peer, _client_address(config))
        version = config.tuning.newest_version
        self.report = Report(own, config.expect, promised=_read_promise(config, disk), version=version)
        self._known: dict[Address, str] = {own.client: own.name}  # "" while only the address is known
        self._known.update(dict.fromkeys((seed for seed in config.seeds if seed != own.client), ""))
        self._reports: dict[str, Report] = {}
        self._channels: dict[Address, Channel] = {}
        self._loop = asyncio.get_running_loop()
        self._news_at = self._loop.time()
        self._said = ""
        self._said_at = 0.0
        self._conflict: ConfigError | None = None
        table = ServiceTable()
        table.unary(EXCHANGE, self._exchange)
        self._server = Server(table)
        self._tls = config.security.as_client()

    async def listen(self) -> None:
        address = self._config.listen_client
        hint = "check --listen-client: the port may be in use, or the address may not belong to this machine"
        with reported_as(ConfigError, f"cannot listen for clients on {address}", hint=hint):
            tls = self._config.security.for_clients()
            await self._server.start(address.host, address.port, tls=tls)

    async def agree(self) -> Formed:
        while True:
            others = [address for address in self._known if address != self.report.sender.client]
            await asyncio.gather(*(self._ask(address) for address in others))
            if self._conflict is not None:
                raise self._conflict
            decision = decide(self.report, self._reports)
            if decision.step is Step.FOUND:
                log.info("founding the cluster", founders=", ".join(m.name for m in decision.founders))
                await self._tell_everybody(others)
                version = common_version(self.report, decision.founders, self._reports)
                return Formed(founders=decision.founders, version=version)
            if decision.step is Step.JOIN:
                return Formed(join=tuple(machine.client for machine in decision.founders))
            self._act(decision)
            await asyncio.sleep(_ROUND_S)

    async def _tell_everybody(self, others: Iterable[Address]) -> None:
        """Keep exchanging reports briefly, so that the others see our promise before this port closes temporarily."""
        for _ in range(2):
            await asyncio.gather(*(self._ask(address) for address in others))
            await asyncio.sleep(_ROUND_S)

    def _act(self, decision: Decision) -> None:
        if decision.step is Step.PROPOSE and self._loop.time() - self._news_at >= _SETTLED_S:
            self.report = self.report._replace(proposed=decision.founders)
        elif decision.step is Step.PROMISE:
            write_note(self._config.data_dir, PROMISE_NOTE, msgspec.json.encode(decision.founders), disk=self._disk)
            self.report = self.report._replace(promised=decision.founders)
        if decision.why != self._said or self._loop.time() >= self._said_at + _REMIND_S:
            self._said, self._said_at = decision.why, self._loop.time()
            log.info("forming a cluster", step=decision.step.value, why=decision.why)

    def _exchange(self, call: Call, body: bytes) -> None:
        try:
            self._hear(formation_pb2.FormationReport.FromString(body))
        except (DecodeError, ValueError, ConfigError) as error:
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"chainfire: {error}") from error
        call.reply(self._own_report().SerializeToString())

    async def _ask(self, address: Address) -> None:
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = Channel(address.host, address.port, tls=self._tls)
        try:
            answer = await channel.unary(EXCHANGE, self._own_report().SerializeToString(), timeout=_CALL_S)
            self._hear(formation_pb2.FormationReport.FromString(answer))
        except (RpcError, DecodeError, ValueError, ConfigError) as error:
            log.debug("bootstrap peer did not answer", address=str(address), error=str(error))

    def _own_report(self) -> formation_pb2.FormationReport:
        return _encode(self.report, [self.report.sender, *(report.sender for report in self._reports.values())])

    def _hear(self, message: formation_pb2.FormationReport) -> None:
        report = Report(
            sender=_machine(message.sender),
            expect=message.expect,
            proposed=tuple(_machine(founder) for founder in message.proposed),
            promised=tuple(_machine(founder) for founder in message.promised),
            member=message.member,
            version=message.cluster_version,
        )
        own = self.report.sender
        if report.sender == own:
            return
        known = self._reports.get(report.sender.name)
        if report.sender.name == own.name or (known is not None and known.sender != report.sender):
            other = own if known is None else known.sender
            self._conflict = ConfigError(
                f"two machines are named {report.sender.name}: {other.client} and {report.sender.client}",
                hint="give every machine a unique --name",
            )
            return
        if known is None:
            if len(self._reports) >= _MAX_MACHINES:
                raise ConfigError(f"more than {_MAX_MACHINES} machines are trying to bootstrap this cluster")
            self._news_at = self._loop.time()
        self._reports[report.sender.name] = report
        for machine in (report.sender, *(_machine(founder) for founder in message.known)):
            if len(self._known) < _MAX_MACHINES:
                self._known.setdefault(machine.client, machine.name)

    async def close(self) -> None:
        await self._server.close(0.1)
        for channel in self._channels.values():
            await channel.close()


def _client_address(config: ServerConfig) -> Address:
    return parse_address(config.advertise_client[0], what="--advertise-client")


def _read_promise(config: ServerConfig, disk: Disk) -> Founders:
    try:
        content = read_file(config.data_dir / PROMISE_NOTE, disk=disk)
        return tuple(
            Machine(name, Address(*peer), Address(*client))
            for name, peer, client in msgspec.json.decode(
                content, type=list[tuple[str, tuple[str, int], tuple[str, int]]]
            )
        )
    except FileNotFoundError:
        return ()
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"{config.data_dir / PROMISE_NOTE} cannot be read: {error}",
            hint="the file lists the founding members; if the cluster is running without this machine, remove the "
            "data directory and join the cluster",
        ) from error


def _encode(report: Report, known: Iterable[Machine]) -> formation_pb2.FormationReport:
    return formation_pb2.FormationReport(
        sender=_founder(report.sender),
        expect=report.expect,
        known=[_founder(machine) for machine in known],
        proposed=[_founder(machine) for machine in report.proposed],
        promised=[_founder(machine) for machine in report.promised],
        member=report.member,
        cluster_version=report.version,
    )


def _founder(machine: Machine) -> formation_pb2.Founder:
    return formation_pb2.Founder(name=machine.name, peer=str(machine.peer), client=str(machine.client))


def _machine(founder: formation_pb2.Founder) -> Machine:
    """Convert a ``Founder`` message. Raises `ConfigError` for an invalid address."""
    return Machine(founder.name, parse_address(founder.peer), parse_address(founder.client))
