"""`plasma cluster init`: the first machine of a cloud."""

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.startup import check_machine, connect, machine_options, own_name, parse_roles, start
from plasmacloud.cli.common.lazy import examples

if TYPE_CHECKING:
    from plasmacloud.cluster.machine_config import MachineConfig

_ENOUGH = 3
"""A cloud that survives the death of a machine has so many."""
_LIFETIME_S = 86_400.0


@click.command(
    epilog=examples(
        "plasma cluster init --address 10.0.0.1 --systemd",
        "plasma cluster init --address 10.0.0.1                # in the foreground, until Ctrl-C",
    )
)
@machine_options
@click.option(
    "--insecure",
    is_flag=True,
    help="Disks, consoles and the memory of guests cross the network between the machines in plain text: it is safe.",
)
@click.option(
    "--from-backup",
    metavar="PLACE",
    help="All machines are lost: begin with the newest backup of this folder or s3:// that a trial has proven.",
)
@click.option(
    "--key-file", type=click.Path(dir_okay=False, path_type=Path), help="The key that the backup was encrypted with."
)
def init(
    *,
    name: str | None,
    address: str | None,
    roles: str | None,
    config: Path,
    data_dir: Path,
    systemd: bool,
    insecure: bool,
    from_backup: str | None,
    key_file: Path | None,
) -> None:
    """Make this machine the first one of a cloud, and start it.

    It gets an authority for certificates, a store, and everything else that it needs; then two commands are printed,
    each of which brings another machine in. An init that was interrupted is finished by the same command.
    """
    from plasmacloud.base.address import Address
    from plasmacloud.cli.cluster.roles import STORE_PORT
    from plasmacloud.cluster.bootstrap import forget_others, found, own_address, register, settle
    from plasmacloud.cluster.join.admission import ALL_ROLES, STORE
    from plasmacloud.cluster.machine_config import MachineConfig, read_machine

    if config.exists():
        machine, given = read_machine(config, lambda _roles: ())
        if (name or machine.name, address or machine.address) != (machine.name, machine.address):
            raise ConfigError(
                f"this machine is {machine.name} at {machine.address} already",
                hint=f"{config} says so; plasma cluster leave",
            )
        chosen = tuple(given)
    else:
        chosen = parse_roles(roles) or ALL_ROLES
        if STORE not in chosen:
            raise ConfigError("the first machine keeps the store", hint="--roles store,…")
        check_machine(chosen, (config.parent, data_dir), systemd=systemd)
        address = address or own_address()
        machine = MachineConfig(
            name=name or own_name(),
            address=address,
            data_dir=str(data_dir.absolute()),
            pki=str(config.absolute().parent / "pki"),
            endpoints=(str(Address(address, STORE_PORT)),),
            insecure=insecure,
        )
        if from_backup is not None:
            _restore(machine, from_backup, key_file)
        found(machine, chosen, config)

    async def when_ready(machine: "MachineConfig") -> None:
        async with connect(machine) as client:
            await forget_others(client, machine)
            await register(client, machine, chosen)
        settle(machine, config)
        await _invite(machine)

    start(config, when_ready, systemd=systemd)


def _restore(machine: "MachineConfig", where: str, key_file: Path | None) -> None:
    """Make the data of the machine's member of the store."""
    from plasmacloud.base.address import Address
    from plasmacloud.cli.backup.restore import find_backup
    from plasmacloud.cli.cluster.roles import PEER_PORT
    from plasmacloud.cluster.bootstrap import mark_restored
    from plasmacloud.operations.backup.restore import restore

    place, chosen, key = find_backup(where, "", None, key_file, None)
    mark_restored(machine)
    peer = str(Address(machine.address, PEER_PORT))
    asyncio.run(
        restore(place, chosen, key, member=machine.name, data_dir=machine.directory / "store", listen_peer=peer)
    )
    click.echo(f"The store begins with {chosen.name}.")


async def _invite(machine: "MachineConfig") -> None:
    """Say how the next machines come in, as long as one of those that there are may not die."""
    from plasmacloud.base import pki
    from plasmacloud.cluster.join.token_store import make_token
    from plasmacloud.cluster.records import MACHINES

    async with connect(machine) as client:
        missing = _ENOUGH - (await client.get(MACHINES, prefix=True, count_only=True)).count
        authority = pki.fingerprint((Path(machine.pki) / "ca.crt").read_bytes())
        tokens = [await make_token(client, authority, _LIFETIME_S) for _ in range(missing)]
    click.echo(f"The cloud runs, on {machine.name} at {machine.address}.")
    if tokens:
        click.echo(
            "Within a day, enter on two other machines, one line on each:\n" if missing > 1 else "And another one:\n"
        )
        for token in tokens:
            click.echo(f"  plasma cluster join {token}")
        click.echo("\nThen any one of them may die. Until then nothing is protected.")
