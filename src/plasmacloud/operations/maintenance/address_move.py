"""Moves one machine of a stopped cluster to new addresses, when the store has no quorum at the old ones.

The operator names the old and the new address of every machine. Replacing the configuration file commits the move, and
keeps these pairs: the store member dials its peers by them, and the cluster role records the machine's address once
there is a quorum. So the store machines do not wait for each other, and repeating the command completes an interrupted
move.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace

from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.moved_hosts import combined, moved, parse_moves
from plasmacloud.base.tls import ClientTls
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client
from plasmacloud.cluster.address_edit import with_addresses
from plasmacloud.cluster.certificate_renewal import add_hosts
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.links.interfaces import is_local
from plasmacloud.cluster.links.service import read_addresses
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.machine_file import write_machine
from plasmacloud.cluster.store_discovery import CONTACTS_FILE
from plasmacloud.cluster.supervisor.halt import Halt, read_halt, write_halt
from plasmacloud.cluster.supervisor.keeper_view import ask_keeper
from plasmacloud.cluster.supervisor.readiness import ANSWER_S
from plasmacloud.operations.maintenance.address_roles import ConfiguredRoles, ReadServer, check_new_config
from plasmacloud.operations.maintenance.machine import NotNow

_SIGNER_S: Final = 90.0
"""How long machines that have just moved may take to form a quorum and to register."""


def after_move(old: MachineConfig, moves: Mapping[str, str], known: set[str]) -> MachineConfig:
    """Return a machine's settings after a move. ``known`` are the cluster's addresses. Raises `ConfigError`."""
    earlier = parse_moves(old.moved)
    if len(set(moves.values())) < len(moves):
        raise ConfigError("two addresses cannot move to the same new address")
    if reused := sorted(new for source, new in moves.items() if new != source and new in moves):
        raise ConfigError(
            f"{reused[0]} is both an old and a new address", hint="move to unused addresses first, and then again"
        )
    if unknown := sorted(moves.keys() - known - {*old.addresses.values(), *earlier, *earlier.values()}):
        raise ConfigError(
            f"no machine of the cluster has the address {', '.join(unknown)}",
            hint=f"write OLD=NEW; the known addresses are {', '.join(sorted(known))}",
        )
    return replace(
        old,
        address=moves.get(old.address, old.address),
        second_address=moves.get(old.second_address, old.second_address),
        storage_address=moves.get(old.storage_address, old.storage_address),
        moved=combined(earlier, moves),
    )


def with_corrections(old: MachineConfig, moves: Mapping[str, str], machines: set[str]) -> dict[str, str]:
    """Add a pair for each address that an earlier attempt has written by mistake, and that no machine has."""
    earlier, real = parse_moves(old.moved), machines | {*old.addresses.values(), *moves.values()}
    corrected = {earlier[source]: new for source, new in moves.items() if source in earlier}
    return {mistake: new for mistake, new in corrected.items() if mistake not in real} | dict(moves)


async def move_machine(
    config: Path, moves: Mapping[str, str], read: ReadServer, say: Callable[[str], None]
) -> MachineConfig:
    """Run or resume the move of the machine in the file ``config``. Raises `PlasmaError`."""
    old, roles = read(config)
    files = (old.endpoints_file, old.run_dir / CONTACTS_FILE)
    members = {parse_address(each).host for file in files for each in read_endpoints(file)}
    machines = {address for each in read_addresses(old.run_dir).values() for address in each.values()}
    new = after_move(old, moves, members | machines)
    moves = with_corrections(old, moves, machines)
    if not is_local(new.address) and old.address not in moves:
        raise ConfigError(f"{old.address} is no longer an address of this machine", hint="add its pair with --moved")
    text = with_addresses(read_text_file(config), old, new, moves)
    check_new_config(config, text, new, read)
    if new != old:
        await _check_stopped(ConfiguredRoles(old, roles))
    await _extend_certificate(new, moves, say)
    write_machine(config, text)
    say(f"updated {config}")
    for file in files:
        if endpoints := read_endpoints(file):
            write_endpoints(file, dict.fromkeys(moved(each, moves) for each in endpoints))
    if urls := read_halt(old.run_dir, 0).machines:  # As after a reboot, no role stays halted.
        write_halt(old.run_dir, Halt(machines={name: _moved_url(url, moves) for name, url in urls.items()}), 0)
    configured = ConfiguredRoles(*read(config))
    configured.reload(say)
    if "host" in configured.outdated():
        await _check_stopped(configured)
        configured.stop_outdated_host()
    return new


async def _check_stopped(roles: ConfiguredRoles) -> None:
    """Raise `NotNow` if a guest runs here."""
    if (host := roles.by_name.get("host")) is not None:
        view = await ask_keeper(Path(host.argv[host.argv.index("--data-dir") + 1]), ANSWER_S)
        if view is not None and view.guests:
            raise NotNow(
                "--moved is for a stopped cluster, but this machine runs guests",
                hint="run `plasma cluster shutdown` first, or change one machine at a time with --address",
            )


async def _extend_certificate(machine: MachineConfig, moves: Mapping[str, str], say: Callable[[str], None]) -> None:
    """Add the new addresses to the certificate. Without the CA key, wait for a machine that has it and has moved."""
    if machine.tls is None:
        return None
    endpoints = ",".join(moved(each, moves) for each in read_endpoints(machine.endpoints_file) or machine.endpoints)
    problem = ""
    async with Client(endpoints, tls=ClientTls(machine.tls)) as client:
        async for _ in Polling(_SIGNER_S, 1.0):
            try:
                return await add_hosts(client, Path(machine.pki), machine.name, list(machine.addresses.values()))
            except ConfigError:
                raise
            except PlasmaError as error:
                if not problem:
                    say("waiting for a machine with the CA key to sign the new addresses")
                problem = str(error)
    raise NotNow(
        f"{machine.name} does not have the CA key, and no other machine has signed its new addresses: {problem}",
        hint="first move the machines with the store role, then repeat the command here",
    )


def _moved_url(url: str, moves: Mapping[str, str]) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=moved(parts.netloc, moves)).geturl()
