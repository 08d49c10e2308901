"""Options, preflight checks and start-up shared by `plasma cluster init` and `plasma cluster join`."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.zones import check_zone_name
from plasmacloud.cli.cluster.server import make_supervisor, prepare
from plasmacloud.cluster.systemd import check_systemd, install_unit, machine_unit_text

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.cluster.machine_config import MachineConfig

Command = TypeVar("Command", bound=Callable[..., Any])

_READY_S = 180.0
_LOOK_S = 0.3


def _checked_zone(_context: click.Context, _option: click.Parameter, zone: str | None) -> str:
    if zone is not None:
        check_zone_name(zone)
    return zone or ""


zone_option = click.option(
    "--zone", metavar="ZONE", callback=_checked_zone, help="Rack or room of this machine. Replicas spread across zones."
)


def network_options(command: Command) -> Command:
    """Add the options ``second_address`` and ``storage_address`` to a command."""
    second = "This machine's address on a second link, which takes over if another link fails."
    storage = "This machine's address on a separate network for VM disks and migrations."
    command = click.option("--storage-address", default="", metavar="IP", help=storage)(command)
    return click.option("--second-address", default="", metavar="IP", help=second)(command)


def check_same_networks(machine: "MachineConfig", second: str, storage: str) -> None:
    """Raise `ConfigError` if a repeated `init` or `join` names addresses that the machine is not configured with."""
    if second not in ("", machine.second_address) or storage not in ("", machine.storage_address):
        raise ConfigError(
            "this machine is already configured with other networks", hint="see: plasma cluster set-address --help"
        )


def machine_options(command: Command) -> Command:
    """Add the options ``config``, ``data_dir``, ``name``, ``address``, ``roles`` and ``systemd`` to a command."""
    from plasmacloud.cluster.machine_config import DEFAULT_DATA, DEFAULT_FILE

    options = (
        click.option("--name", help="Unique name of this machine.  [default: the host name]"),
        click.option("--address", help="Address that other machines connect to, without a port.  [default: detected]"),
        click.option(
            "--roles",
            metavar="ROLE,…",
            help="Roles to run, such as store,pool,host,api.",
        ),
        click.option(
            "--config",
            envvar="PLASMA_SERVER_CONFIG",
            type=click.Path(path_type=Path, dir_okay=False),
            default=DEFAULT_FILE,
            show_default=True,
            metavar="FILE",
            help="Configuration file to write for `plasma server`. Certificates go into pki/ next to it.",
        ),
        click.option(
            "--data-dir",
            type=click.Path(path_type=Path, file_okay=False),
            default=DEFAULT_DATA,
            show_default=True,
            help="Directory for all persistent data of this machine.",
        ),
        click.option("--systemd", is_flag=True, help="Install, enable and start a systemd unit, then return."),
    )
    for option in reversed(options):
        command = option(command)
    return command


def start(config: Path, when_ready: "Callable[[MachineConfig], Awaitable[None]]", *, systemd: bool) -> None:
    """Run the machine's roles until a stop signal, or start them under systemd and wait until they are ready."""
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.cli.cluster.roles import read_server, unit_drop_in

    machine, roles = read_server(config)
    prepare(machine)
    if systemd:
        stop_s = sum(role.stops_within_s for role in roles)
        text = machine_unit_text(config.absolute(), machine.data_dir, stops_within_s=stop_s)
        install_unit(text, unit_drop_in(roles))
        asyncio.run(_ready_by_systemd(machine, when_ready))
        return
    configure_logging()
    asyncio.run(make_supervisor(machine, config).run(lambda: when_ready(machine)))


async def _ready_by_systemd(machine: "MachineConfig", when_ready: "Callable[[MachineConfig], Awaitable[None]]") -> None:
    from plasmacloud.cluster.supervisor.machine_state import read_state, running_supervisor

    state = None
    try:
        async with asyncio.timeout(_READY_S):
            while state is None or state.problems or not running_supervisor(machine.run_dir):
                await asyncio.sleep(_LOOK_S)
                state = read_state(machine.run_dir)
    except TimeoutError:
        problems = ["`plasma server` is not running"] if state is None else state.problems
        raise PlasmaError(
            f"this machine is not ready after {_READY_S:.0f} s: {'; '.join(problems)}", hint="journalctl -u plasma"
        ) from None
    await when_ready(machine)


def connect(machine: "MachineConfig") -> "Client":
    """Return a store client for the machine's cluster."""
    from plasmacloud.base.tls import ClientTls
    from plasmacloud.client import Client

    return Client(f"@{machine.endpoints_file}", tls=None if machine.tls is None else ClientTls(machine.tls))


def own_name() -> str:
    """Return the short host name. Raises `ConfigError` if it is empty or ``localhost``."""
    name = socket.gethostname().partition(".")[0]
    if name in ("", "localhost"):
        raise ConfigError(
            "this machine has no unique host name", hint="run `hostnamectl hostname NAME`, or pass --name"
        )
    return name


def check_machine(roles: Sequence[str], places: Sequence[Path], *, systemd: bool) -> None:
    """Run preflight checks, so that setup does not fail halfway. Raises `ConfigError`.

    An empty ``roles`` means the default roles. ``places`` are the directories that must be writable.
    """
    if systemd:
        check_systemd()
    for place in places:
        there = next(each for each in (place, *place.absolute().parents) if each.exists())
        if not os.access(there, os.W_OK):
            raise ConfigError(
                f"{there} is not writable by this user",
                hint="run as root, or choose writable paths with --config and --data-dir",
            )
    if not roles or {"pool", "host"} & {*roles}:
        from plasmacloud.vmc.qemu_programs import find_qemu

        find_qemu()


def parse_roles(text: str | None) -> tuple[str, ...]:
    """Parse ``--roles``, returning an empty tuple if it was not given. Raises `ConfigError`."""
    from plasmacloud.cluster.roles import KINDS, ON_EVERY_MACHINE

    known = [role for role in KINDS if role != ON_EVERY_MACHINE]
    wanted = [role.strip() for role in (text or "").split(",") if role.strip()]
    if unknown := [role for role in wanted if role not in known]:
        raise ConfigError(f"unknown role {unknown[0]!r}", hint=f"known roles: {', '.join(known)}")
    return tuple(role for role in known if role in wanted)
