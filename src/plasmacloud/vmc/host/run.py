"""Entry points of a host's two processes, called by `plasma host run` and `plasma host agent`."""

import asyncio
import contextlib
import os
import secrets
import signal
import socket
import sys
from pathlib import Path

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.descriptors import raise_descriptor_limit
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import configure_logging, get_logger
from plasmacloud.base.nonblocking_log import NonBlockingLog
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.config import AgentConfig, HostConfig
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.host.keeper.handover import HandoverState, inherit
from plasmacloud.vmc.host.keeper.keeper import Keeper
from plasmacloud.vmc.host.keeper.last_run import LastRun
from plasmacloud.vmc.host.keeper.lease_guard import GuardTimes, LeaseGuard
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.host.keeper.log_relay import LogRelay
from plasmacloud.vmc.host.keeper.priority import protect_this_process
from plasmacloud.vmc.host.qemu.accelerator import VARIABLE, find_accelerator
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox
from plasmacloud.vmc.host.qemu.cpu_probe import probe_cpu
from plasmacloud.vmc.qemu_programs import find_qemu
from plasmacloud.vmc.storage.shared.tls import PoolTls
from plasmacloud.vmc.tls_credentials import TlsCredentials, is_complete

_LOCKED_WITHIN_S = 2.0

log = get_logger("keeper")


def run_host(config: HostConfig, listen: Address) -> None:
    """Run the keeper until it is told to stop. Raises `ConfigError`."""
    said = NonBlockingLog(sys.stderr)
    configure_logging(config.log_level, config.log_format, said)  # type: ignore[arg-type]
    try:
        _run_keeper(config, listen)
    finally:
        said.close()


def _run_keeper(config: HostConfig, listen: Address) -> None:
    incarnation = secrets.token_hex(8)
    data_dir = DataDir(Path(config.data_dir))
    lock = data_dir.lock(_LOCKED_WITHIN_S)
    data_dir.clear()
    qemu = find_qemu()
    accelerator = find_accelerator(qemu, data_dir.path / "accelerator.json", os.environ.get(VARIABLE, ""))
    probe_cpu(qemu, accelerator, data_dir.path / "cpu-models.json")  # The agent must not be silent for this long.
    for gap in GuestSandbox(qemu, data_dir.path, accelerator).gaps():
        log.warning("guests are only partly confined", why=gap)
    before = data_dir.exchange_incarnation(incarnation)
    raise_descriptor_limit()
    protect_this_process()
    with _bind(listen) as consoles:
        log.info(
            "host started", name=config.name, accelerator=accelerator, consoles=config.console, process=os.getpid()
        )
        initial = HandoverState(
            config=config, incarnation=incarnation, accelerator=accelerator, lock=lock, consoles=consoles.fileno()
        )
        _keep(initial, data_dir, before)


def take_over(file: int, *, trial: bool) -> None:
    """Continue as the keeper from a previous version's `HandoverState`. With ``trial``, only check that it parses."""
    initial = inherit(file)
    if trial:
        return
    said = NonBlockingLog(sys.stderr)
    configure_logging(initial.config.log_level, initial.config.log_format, said)  # type: ignore[arg-type]
    try:
        protect_this_process()
        _keep(initial, DataDir(Path(initial.config.data_dir)), initial.incarnation)
    finally:
        said.close()


def _keep(initial: HandoverState, data_dir: DataDir, before: str) -> None:
    """Build and run the keeper. ``before`` is the previous incarnation (see `LeaseHolder`)."""
    logs = LogRelay()
    with logs.pipe_to(data_dir.path / "agent.log") as agent_output:
        _build_keeper(initial, data_dir, before, logs, agent_output).run()


def _build_keeper(initial: HandoverState, data_dir: DataDir, before: str, logs: LogRelay, agent_output: int) -> Keeper:
    config = initial.config
    os.umask(0o077)  # Guests can enter the data directory, so every file in it must be private.
    log_fd = os.dup(sys.stderr.fileno())
    encoded = msgspec.json.encode(
        AgentConfig(
            host=config,
            incarnation=initial.incarnation,
            accelerator=initial.accelerator,
            console_fd=initial.consoles,
            log_fd=log_fd,
        )
    )
    agent = ManagedProcess(
        "the agent",
        [sys.executable, "-m", "plasmacloud", "host", "agent", encoded.decode()],
        log_path=Path(f"/proc/self/fd/{agent_output}"),
        pass_fds=(initial.consoles, log_fd),
    )
    guard = LeaseGuard(GuardTimes.of(config.lease_ttl_s))
    if initial.lease is not None:
        guard.inherit(initial.lease, initial.epoch, initial.since_s, initial.running)
    if initial.agent_pid:
        agent.adopt(initial.agent_pid)
    last_run = LastRun(data_dir)
    ended = last_run.read() if initial.lease is None else None
    lease = LeaseHolder(
        config.name, initial.incarnation, before, config.store, config.lease_ttl_s, initial.lease, ended
    )
    files = config.store.tls_files
    credentials = TlsCredentials(files, data_dir.path / "keeper-tls") if is_complete(files) else None
    grants = GrantHolder(PoolTls(credentials), data_dir.socket_path)
    return Keeper(
        initial=initial,
        data_dir=data_dir,
        guard=guard,
        lease=lease,
        grants=grants,
        agent=agent,
        logs=logs,
        last_run=last_run,
    )


def _bind(listen: Address) -> socket.socket:
    """Bind the console address in the keeper, so that viewers queue while the agent restarts."""
    try:
        return socket.create_server(
            listen, family=socket.AF_INET6 if ":" in listen.host else socket.AF_INET, backlog=64
        )
    except OSError as error:
        hint = "choose another address with --listen"
        raise ConfigError(f"cannot listen on {listen}: {error.strerror}", hint=hint) from error


def run_agent_process(encoded: str) -> None:
    """Run the agent. ``encoded`` is an `AgentConfig` as JSON."""
    from plasmacloud.vmc.host.agent.agent import run_agent

    config = msgspec.json.decode(encoded, type=AgentConfig)
    said = NonBlockingLog(os.fdopen(config.log_fd, "w"))
    configure_logging(config.host.log_level, config.host.log_format, said)  # type: ignore[arg-type]

    async def main() -> None:
        work = asyncio.create_task(run_agent(config))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, work.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await work

    try:
        asyncio.run(main())
    finally:
        said.close()
