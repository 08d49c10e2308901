"""Options, preflight checks and start-up shared by `plasma cluster init` and `plasma cluster join`."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.zones import check_zone_name
from plasmacloud.cli.cluster.server import make_supervisor, prepare
from plasmacloud.cli.common.local_endpoints import config_option
from plasmacloud.cli.common.options import FOLDER, option, options
from plasmacloud.cluster.machine_config import DEFAULT_DATA, MachineConfig
from plasmacloud.cluster.systemd import check_systemd, install_unit, machine_unit_text

if TYPE_CHECKING:
    from plasmacloud.client import Client


_READY_S = 180.0
_LOOK_S = 0.3


def _checked_zone(_context: click.Context, _option: click.Parameter, zone: str | None) -> str:
    if zone is not None:
        check_zone_name(zone)
    return zone or ""


machine_options = options(
    option("--name", help="Unique name of this machine.  [default: the host name]"),
    option("--address", help="Address that other machines connect to, without a port.  [default: detected]"),
    option("--roles", metavar="ROLE,…", help="Roles to run, such as store,pool,host,api."),
    config_option(
        metavar="FILE", help="Configuration file to write for `plasma server`. Certificates go into pki/ next to it."
    ),
    option("--data-dir", type=FOLDER, default=DEFAULT_DATA, help="Directory for all persistent data of this machine."),
    option("--systemd", is_flag=True, help="Install, enable and start a systemd unit, then return."),
    option(
        "--second-address",
        default="",
        metavar="IP",
        help="This machine's address on a second link, which takes over if another link fails.",
    ),
    option(
        "--storage-address",
        default="",
        metavar="IP",
        help="This machine's address on a separate network for VM disks and migrations.",
    ),
    option(
        "--zone",
        metavar="ZONE",
        callback=_checked_zone,
        help="Rack or room of this machine. Replicas spread across zones.",
    ),
)


class MachineOptions(NamedTuple):
    """The values of `machine_options`, and of the options for a backup that the machine is restored from."""

    name: str | None
    address: str | None
    roles: str | None
    config: Path
    data_dir: Path
    systemd: bool
    second_address: str
    storage_address: str
    zone: str
    from_backup: str | None
    key_file: Path | None
    s3_credentials: Path | None

    @property
    def pki(self) -> Path:
        return self.config.absolute().parent / "pki"

    def check_same_networks(self, machine: MachineConfig) -> None:
        """Raise `ConfigError` if a repeated command names addresses that the machine is not configured with."""
        second, storage = self.second_address, self.storage_address
        if second not in ("", machine.second_address) or storage not in ("", machine.storage_address):
            raise ConfigError(
                "this machine is already configured with other networks", hint="see: plasma cluster set-address --help"
            )

    def new_machine(self, name: str, address: str, endpoints: tuple[str, ...], **settings: Any) -> MachineConfig:
        return MachineConfig(
            name=name,
            address=address,
            second_address=self.second_address,
            storage_address=self.storage_address,
            data_dir=str(self.data_dir.absolute()),
            pki=str(self.pki),
            endpoints=endpoints,
            **settings,
        )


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


async def _ready_by_systemd(machine: MachineConfig, when_ready: "Callable[[MachineConfig], Awaitable[None]]") -> None:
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


def connect(machine: MachineConfig) -> "Client":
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
