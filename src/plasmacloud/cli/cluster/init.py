"""`plasma cluster init`: create a cluster on its first machine."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.backup.options import CREDENTIALS, KEY
from plasmacloud.cli.cluster.administrator import FirstAdministrator, administrator_options
from plasmacloud.cli.cluster.startup import (
    MachineOptions,
    check_machine,
    connect,
    machine_options,
    own_name,
    parse_roles,
    start,
)
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cluster.machine_config import MachineConfig, read_machine

if TYPE_CHECKING:
    pass

_ENOUGH = 3
"""The number of machines that a cluster needs to survive the loss of one."""
_LIFETIME_S = 86_400.0


@click.command(
    epilog=examples(
        "plasma cluster init --address 10.0.0.1 --systemd",
        "plasma cluster init --address 10.0.0.1 --second-address 10.0.1.1 --systemd",
        "plasma cluster init --address 10.0.0.1                # in the foreground, until Ctrl-C",
    )
)
@machine_options
@administrator_options
@click.option(
    "--insecure",
    is_flag=True,
    help="Leave disk, console and guest memory traffic unencrypted and unauthenticated. For trusted networks only.",
)
@click.option(
    "--from-backup",
    metavar="PLACE",
    help="Recover a lost cluster from the newest verified backup in this directory or s3:// URL.",
)
@click.option("--backup", "backup_name", metavar="NAME", help="The store's backup to use instead of the newest.")
@click.option(
    "--disks-lost",
    is_flag=True,
    help="With --from-backup: all data disks are gone, and `plasma backup restore-all` will restore their data.",
)
@KEY
@CREDENTIALS
def init(
    *,
    admin: str,
    admin_password_file: Path | None,
    insecure: bool,
    backup_name: str | None,
    disks_lost: bool,
    **flags: Any,
) -> None:
    """Create a cluster with this machine as its first member, and start it.

    Sets up a certificate authority, the store, the other roles and the first administrator, then prints two join
    commands, one for each further machine. Every port needs credentials; root on a cluster machine needs no login. If
    init is interrupted, run the same command again to finish it.

    From an encrypted backup, the CA and this machine's roles and settings are restored as well.
    """
    from plasmacloud.cluster import bootstrap
    from plasmacloud.cluster.supervisor.machine_state import running_supervisor
    from plasmacloud.control.zone_records import ZONES, encode_zone

    given = MachineOptions(**flags)
    if given.from_backup is None and (disks_lost or backup_name):
        raise click.UsageError("--disks-lost and --backup need --from-backup")
    administrator = FirstAdministrator(admin, admin_password_file)
    machine, chosen = _existing(given) if given.config.exists() else _configure(given, backup_name, insecure=insecure)
    if bootstrap.is_being_restored(machine) and not running_supervisor(machine.run_dir):
        from plasmacloud.cli.cluster.from_backup import adjust_store

        adjust_store(given.config, disks_lost=disks_lost)

    async def when_ready(machine: MachineConfig) -> None:
        async with connect(machine) as client:
            if not bootstrap.is_being_restored(machine):
                await bootstrap.choose_members_automatically(client, machine)
            await bootstrap.forget_other_machines(client, machine)
            bootstrap.finish_restore(machine)
            if given.zone:
                await client.put(ZONES + machine.name, encode_zone(given.zone))
            await bootstrap.register(client, machine, chosen)
            bootstrap.disable_bootstrap(machine, given.config)
            created = await administrator.create(client) if machine.closed else []
        click.echo(f"The cloud runs on {machine.name} at {machine.address}.")
        for line in (*created, *_ways_to_sign_in(machine, chosen, admin if created else "NAME")):
            click.echo(line)
        await _invite(machine, systemd=given.systemd)
        if given.zone:
            click.echo("Add --zone ZONE to each join command, or --witness on a machine that only breaks ties.")
        for flag, own in (("--second-address", machine.second_address), ("--storage-address", machine.storage_address)):
            if own:
                click.echo(f"Add {flag} to each join command, with that machine's address in the network of {own}.")

    start(given.config, when_ready, systemd=given.systemd)


def _existing(given: MachineOptions) -> tuple[MachineConfig, tuple[str, ...]]:
    """Return the machine and the roles of an earlier run. Raises `ConfigError` if the options contradict them."""
    from plasmacloud.cluster import bootstrap

    machine, roles = read_machine(given.config, lambda _roles: ())
    if (given.name or machine.name, given.address or machine.address) != (machine.name, machine.address):
        raise ConfigError(
            f"this machine is already configured as {machine.name} at {machine.address}",
            hint=f"see {given.config}; to start over, run: plasma cluster leave",
        )
    if given.from_backup is not None and not bootstrap.is_being_restored(machine):
        raise ConfigError(
            f"nothing was restored, because {given.config} already configures this machine",
            hint="to restore, first move it away, with pki/ and the store's data; otherwise omit --from-backup",
        )
    given.check_same_networks(machine)
    return machine, tuple(roles)


def _configure(given: MachineOptions, backup_name: str | None, insecure: bool) -> tuple[MachineConfig, tuple[str, ...]]:
    """Write the configuration and the certificates, restore any backup, and return the machine and its roles."""
    from plasmacloud.cluster import bootstrap
    from plasmacloud.cluster.join.admission import ALL_ROLES, STORE
    from plasmacloud.cluster.links.interfaces import check_networks
    from plasmacloud.cluster.roles import STORE_PORT

    name, settings, tables = given.name or own_name(), dict[str, Any](), None
    if given.from_backup is not None:
        from plasmacloud.cli.cluster.from_backup import ClusterBackup, saved_settings, write_files

        backup = ClusterBackup(given.from_backup, given.key_file, given.s3_credentials)
        files = backup.own_files(name) | backup.authority(name)
        settings, tables = saved_settings(files)
    roles = parse_roles(given.roles) or (tuple(tables) if tables and STORE in tables else ALL_ROLES)
    if STORE not in roles:
        raise ConfigError("the first machine must have the store role", hint="add store to --roles")
    check_machine(roles, (given.config.parent, given.data_dir), systemd=given.systemd)
    address = given.address or bootstrap.own_address(besides=(given.second_address, given.storage_address))
    check_networks(address, given.second_address, given.storage_address)
    if insecure:
        settings["insecure"] = True
    machine = given.new_machine(name, address, (str(Address(address, STORE_PORT)),), **settings)
    if given.from_backup is not None:
        backup.restore_store(machine, backup_name)
        write_files(given.config, files, authority=not (given.pki / "ca.crt").exists())
    bootstrap.bootstrap_machine(machine, roles, given.config, tables)
    return machine, roles


def _ways_to_sign_in(machine: MachineConfig, roles: tuple[str, ...], user: str) -> list[str]:
    from plasmacloud.cluster.roles import CONSOLE_PORT, IDENTITY_PORT, address_of

    if not machine.closed:
        return []
    if "identity" not in roles:
        return ["Root on this machine needs no login. Other users can sign in once a machine has the identity role."]
    server, authority = f"https://{address_of(machine, IDENTITY_PORT)}", Path(machine.pki, "ca.crt")
    return [
        "Root on this machine needs no login. Everyone else signs in:",
        *([f"  in a browser:  https://{address_of(machine, CONSOLE_PORT)}"] if "console" in roles else []),
        f"  in a terminal: plasma login {user} --server {server} --ca ca.crt  (a copy of {authority})",
    ]


async def _invite(machine: MachineConfig, *, systemd: bool) -> None:
    """Print join commands for the machines still needed to survive the loss of one."""
    from plasmacloud.base import pki
    from plasmacloud.cluster.join.token_store import make_token
    from plasmacloud.cluster.records import MACHINES

    async with connect(machine) as client:
        needed = _ENOUGH - (await client.get(MACHINES, prefix=True, count_only=True)).count
        authority = pki.fingerprint((Path(machine.pki) / "ca.crt").read_bytes())
        tokens = [await make_token(client, authority, _LIFETIME_S) for _ in range(needed)]
    if tokens:
        click.echo()
        click.echo(
            "Within 24 hours, run one of these commands on each of two other machines:\n"
            if needed > 1
            else "Within 24 hours, run this command on one more machine:\n"
        )
        for token in tokens:
            click.echo(f"  plasma cluster join {token}{' --systemd' if systemd else ''}")
        click.echo("\nWith three machines, the cluster survives the loss of any one. Until then nothing is protected.")
