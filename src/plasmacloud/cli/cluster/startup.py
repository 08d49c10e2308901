"""What `plasma cluster init` and `join` have in common: where things are, and starting the machine behind them."""

import asyncio
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.cluster.server import log_bytes, prepare
from plasmacloud.cluster.systemd import check_systemd, install_unit, unit_text

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.cluster.machine_config import MachineConfig

Command = TypeVar("Command", bound=Callable[..., Any])

_READY_S = 180.0
_LOOK_S = 0.3


def machine_options(command: Command) -> Command:
    """``config``, ``data_dir``, ``name``, ``address``, ``roles`` and ``systemd``."""
    from plasmacloud.cluster.machine_config import DEFAULT_DATA, DEFAULT_FILE

    options = (
        click.option("--name", help="Of this machine; no other may have it.  [default: its host name]"),
        click.option(
            "--address", help="Where the other machines reach this one, without a port.  [default: found out]"
        ),
        click.option(
            "--roles",
            metavar="ROLE,…",
            help="What it runs, such as store,pool,host,network; `plasma server --example` has all.",
        ),
        click.option(
            "--config",
            envvar="PLASMA_SERVER_CONFIG",
            type=click.Path(path_type=Path, dir_okay=False),
            default=DEFAULT_FILE,
            show_default=True,
            metavar="FILE",
            help="The file of `plasma server` that is written. Certificates are in pki beside it.",
        ),
        click.option(
            "--data-dir",
            type=click.Path(path_type=Path, file_okay=False),
            default=DEFAULT_DATA,
            show_default=True,
            help="Everything that this machine keeps.",
        ),
        click.option("--systemd", is_flag=True, help="Start it by systemd, now and with the machine, and return."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def start(config: Path, when_ready: "Callable[[MachineConfig], Awaitable[None]]", *, systemd: bool) -> None:
    """Run this machine until a signal says stop; or have systemd do it, and wait until it is ready."""
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.cli.cluster.roles import read_server
    from plasmacloud.cluster.supervisor.supervisor import Supervisor

    machine, roles = read_server(config)
    prepare(machine)
    if systemd:
        command = [sys.executable, "-m", "plasmacloud", "server", "--config", str(config.absolute())]
        install_unit(unit_text(command, machine.data_dir, stops_within_s=sum(role.stops_within_s for role in roles)))
        asyncio.run(_ready_by_systemd(machine, when_ready))
        return
    configure_logging()
    supervisor = Supervisor(machine.name, lambda: read_server(config)[1], machine.run_dir, log_bytes=log_bytes(machine))
    asyncio.run(supervisor.run(lambda: when_ready(machine)))


async def _ready_by_systemd(machine: "MachineConfig", when_ready: "Callable[[MachineConfig], Awaitable[None]]") -> None:
    from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor

    state = None
    try:
        async with asyncio.timeout(_READY_S):
            while state is None or state.problems or not running_supervisor(machine.run_dir):
                await asyncio.sleep(_LOOK_S)
                state = read_state(machine.run_dir)
    except TimeoutError:
        problems = ["`plasma server` does not run"] if state is None else state.problems
        raise PlasmaError(
            f"this machine is not ready after {_READY_S:.0f} s: {'; '.join(problems)}", hint="journalctl -u plasma"
        ) from None
    await when_ready(machine)


def connect(machine: "MachineConfig") -> "Client":
    """A client of the machine's cluster."""
    from plasmacloud.base.tls import ClientTls
    from plasmacloud.client import Client

    return Client(f"@{machine.endpoints_file}", tls=None if machine.tls is None else ClientTls(machine.tls))


def own_name() -> str:
    """Of this machine. Raises `ConfigError` where it is called as every new machine is."""
    name = socket.gethostname().partition(".")[0]
    if name in ("", "localhost"):
        raise ConfigError("this machine has no name of its own", hint="hostnamectl hostname NAME, or --name NAME")
    return name


def check_machine(roles: Sequence[str], places: Sequence[Path], *, systemd: bool) -> None:
    """Raise `ConfigError` for what would fail later, when half is done. No roles: the usual ones. ``places``:
    directories that are written to."""
    if systemd:
        check_systemd()
    for place in places:
        there = next(each for each in (place, *place.absolute().parents) if each.exists())
        if not os.access(there, os.W_OK):
            raise ConfigError(
                f"{there} belongs to somebody else",
                hint="run it as root; or name places of yours: --config, --data-dir",
            )
    if not roles or {"pool", "host"} & {*roles}:
        from plasmacloud.vmc.qemu_programs import find_qemu

        find_qemu()


def parse_roles(text: str | None) -> tuple[str, ...]:
    """Of ``--roles``; nothing when it is not given. Raises `ConfigError`."""
    from plasmacloud.cluster.join.admission import ALL_ROLES

    known = (*ALL_ROLES, "objects", "metrics")
    wanted = [role.strip() for role in (text or "").split(",") if role.strip()]
    if unknown := [role for role in wanted if role not in known]:
        raise ConfigError(f"there is no role {unknown[0]!r}", hint=f"known are {', '.join(known)}")
    return tuple(role for role in known if role in wanted)
