"""`plasma cluster init`: create a cluster on its first machine."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.backup.options import CREDENTIALS, KEY
from plasmacloud.cli.cluster.administrator import FirstAdministrator, administrator_options
from plasmacloud.cli.cluster.startup import (
    check_machine,
    check_same_networks,
    connect,
    machine_options,
    network_options,
    own_name,
    parse_roles,
    start,
    zone_option,
)
from plasmacloud.cli.common.lazy import examples

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.cluster.machine_config import MachineConfig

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
@network_options
@zone_option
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
    name: str | None,
    address: str | None,
    roles: str | None,
    config: Path,
    data_dir: Path,
    systemd: bool,
    admin: str,
    admin_password_file: Path | None,
    insecure: bool,
    from_backup: str | None,
    backup_name: str | None,
    disks_lost: bool,
    key_file: Path | None,
    s3_credentials: Path | None,
    zone: str = "",
    second_address: str = "",
    storage_address: str = "",
) -> None:
    """Create a cluster with this machine as its first member, and start it.

    Sets up a certificate authority, the store, the other roles and the first administrator, then prints two join
    commands, one for each further machine. Every port needs credentials; root on a cluster machine needs no login. If
    init is interrupted, run the same command again to finish it.

    From an encrypted backup, the CA and this machine's roles and settings are restored as well.
    """
    from plasmacloud.base.address import Address
    from plasmacloud.cluster.bootstrap import (
        bootstrap_machine,
        disable_bootstrap,
        finish_restore,
        forget_other_machines,
        is_being_restored,
        own_address,
        register,
    )
    from plasmacloud.cluster.join.admission import ALL_ROLES, STORE
    from plasmacloud.cluster.links.interfaces import check_networks
    from plasmacloud.cluster.machine_config import MachineConfig, read_machine
    from plasmacloud.cluster.roles import STORE_PORT
    from plasmacloud.cluster.supervisor.machine_state import running_supervisor
    from plasmacloud.control.zone_records import ZONES, encode_zone

    if from_backup is None and (disks_lost or backup_name):
        raise click.UsageError("--disks-lost and --backup need --from-backup")
    administrator = FirstAdministrator(admin, admin_password_file)
    if config.exists():
        machine, given = read_machine(config, lambda _roles: ())
        if (name or machine.name, address or machine.address) != (machine.name, machine.address):
            raise ConfigError(
                f"this machine is already configured as {machine.name} at {machine.address}",
                hint=f"see {config}; to start over, run: plasma cluster leave",
            )
        if from_backup is not None and not is_being_restored(machine):
            raise ConfigError(
                f"nothing was restored, because {config} already configures this machine",
                hint="to restore, first move it away, with pki/ and the store's data; otherwise omit --from-backup",
            )
        check_same_networks(machine, second_address, storage_address)
        chosen = tuple(given)
    else:
        name, files, settings, tables = name or own_name(), dict[str, bytes](), dict[str, Any](), None
        if from_backup is not None:
            from plasmacloud.cli.cluster.from_backup import ClusterBackup, saved_settings, write_files

            backup = ClusterBackup(from_backup, key_file, s3_credentials)
            files = backup.own_files(name) | backup.authority(name)
            settings, tables = saved_settings(files)
        chosen = parse_roles(roles) or (tuple(tables) if tables and STORE in tables else ALL_ROLES)
        if STORE not in chosen:
            raise ConfigError("the first machine must have the store role", hint="add store to --roles")
        check_machine(chosen, (config.parent, data_dir), systemd=systemd)
        address = address or own_address(besides=(second_address, storage_address))
        check_networks(address, second_address, storage_address)
        machine = MachineConfig(
            name=name,
            address=address,
            second_address=second_address,
            storage_address=storage_address,
            data_dir=str(data_dir.absolute()),
            pki=str(config.absolute().parent / "pki"),
            endpoints=(str(Address(address, STORE_PORT)),),
            **settings | ({"insecure": True} if insecure else {}),
        )
        if from_backup is not None:
            backup.restore_store(machine, backup_name)
            write_files(config, files, authority=not Path(machine.pki, "ca.crt").exists())
        bootstrap_machine(machine, chosen, config, tables)
    if is_being_restored(machine) and not running_supervisor(machine.run_dir):
        from plasmacloud.cli.cluster.from_backup import adjust_store

        adjust_store(config, disks_lost=disks_lost)

    async def when_ready(machine: "MachineConfig") -> None:
        async with connect(machine) as client:
            if not is_being_restored(machine):
                await _set_defaults(client, machine)
            await forget_other_machines(client, machine)
            finish_restore(machine)
            if zone:
                await client.put(ZONES + machine.name, encode_zone(zone))
            await register(client, machine, chosen)
            disable_bootstrap(machine, config)
            created = await administrator.create(client) if machine.closed else []
        click.echo(f"The cloud runs on {machine.name} at {machine.address}.")
        for line in (*created, *_ways_to_sign_in(machine, chosen, admin if created else "NAME")):
            click.echo(line)
        await _invite(machine, systemd=systemd)
        if zone:
            click.echo("Add --zone ZONE to each join command, or --witness on a machine that only breaks ties.")
        for flag, own in (("--second-address", machine.second_address), ("--storage-address", machine.storage_address)):
            if own:
                click.echo(f"Add {flag} to each join command, with that machine's address in the network of {own}.")

    start(config, when_ready, systemd=systemd)


async def _set_defaults(client: "Client", machine: "MachineConfig") -> None:
    """Write the settings that only new clusters get. Repeating the command on an existing one changes nothing."""
    from plasmacloud.client import Txn, missing, put
    from plasmacloud.cluster.records import MACHINES
    from plasmacloud.vmc.model.migration_settings import AUTO_REPAIR_KEY, HOST_STOP_KEY, AutoRepair, HostStop
    from plasmacloud.vmc.model.records import ASK_KEY

    is_new = Txn().when(missing(MACHINES + machine.name), missing(HOST_STOP_KEY)).then(put(ASK_KEY, "true"))
    await client.txn(
        is_new.then(put(HOST_STOP_KEY, HostStop.MIGRATE.record), put(AUTO_REPAIR_KEY, AutoRepair.FULL.record))
    )


def _ways_to_sign_in(machine: "MachineConfig", roles: tuple[str, ...], user: str) -> list[str]:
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


async def _invite(machine: "MachineConfig", *, systemd: bool) -> None:
    """Print join commands for the machines still needed to survive the loss of one."""
    from plasmacloud.base import pki
    from plasmacloud.cluster.join.token_store import make_token
    from plasmacloud.cluster.records import MACHINES

    async with connect(machine) as client:
        missing = _ENOUGH - (await client.get(MACHINES, prefix=True, count_only=True)).count
        authority = pki.fingerprint((Path(machine.pki) / "ca.crt").read_bytes())
        tokens = [await make_token(client, authority, _LIFETIME_S) for _ in range(missing)]
    if tokens:
        click.echo()
        click.echo(
            "Within 24 hours, run one of these commands on each of two other machines:\n"
            if missing > 1
            else "Within 24 hours, run this command on one more machine:\n"
        )
        for token in tokens:
            click.echo(f"  plasma cluster join {token}{' --systemd' if systemd else ''}")
        click.echo("\nWith three machines, the cluster survives the loss of any one. Until then nothing is protected.")
