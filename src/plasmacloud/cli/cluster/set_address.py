"""`plasma cluster set-address`: change this machine's addresses."""

import asyncio
from pathlib import Path

import click
import msgspec

from plasmacloud.cli.cluster.maintenance import CONFIG, own_machine
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cluster.machine_config import MachineConfig


@click.command(
    "set-address",
    epilog=examples(
        "plasma cluster set-address --address 10.0.7.2",
        "plasma cluster set-address --second-address 10.0.1.2",
        "plasma cluster set-address --storage-address none",
        "plasma cluster set-address --moved 10.0.0.1=10.0.7.1 --moved 10.0.0.2=10.0.7.2 --moved 10.0.0.3=10.0.7.3",
    ),
)
@click.option("--address", help="New address that other machines connect to, without a port.")
@click.option("--second-address", metavar="IP", help="New address on the second link, or `none`.")
@click.option("--storage-address", metavar="IP", help="New address for VM disks and migrations, or `none`.")
@click.option(
    "--moved",
    multiple=True,
    metavar="OLD=NEW",
    help="For a stopped cluster in a new network: an old and a new address. Repeat it for all that have changed.",
)
@click.option(
    "--force", is_flag=True, help="Proceed even if the store or disks are interrupted, or machines are unreachable."
)
@CONFIG
def set_address(
    *,
    address: str | None,
    second_address: str | None,
    storage_address: str | None,
    moved: tuple[str, ...],
    force: bool,
    config: Path,
) -> None:
    """Change the addresses of this machine, or add or remove a network.

    Configure the new address on an interface first. The command updates the certificate, the configuration file and the
    store's membership, and restarts the affected roles. Unless only the second address changes, drain the host first.
    If the command is interrupted, run it again to finish.

    If a stopped cluster has moved to another network, run the command with the same --moved flags on every machine,
    beginning with those that have the store role. Then run `plasma cluster start`.

    Exit codes: 3, nothing was changed; 9, the change is unfinished.
    """
    from plasmacloud.base.moved_hosts import parse_moves
    from plasmacloud.cli.cluster.roles import read_server
    from plasmacloud.cli.cluster.startup import connect
    from plasmacloud.operations.maintenance.address_change import AddressChange
    from plasmacloud.operations.maintenance.address_move import move_machine

    given = {"address": address, "second_address": second_address, "storage_address": storage_address}
    changes = {key: "" if value == "none" else value for key, value in given.items() if value is not None}
    if bool(changes) == bool(moved):
        raise click.UsageError("pass either --moved, or any of --address, --second-address and --storage-address")
    if changes.get("address") == "":
        raise click.UsageError("a machine's --address cannot be removed")

    async def change() -> MachineConfig:
        if moved:
            return await move_machine(config, parse_moves(moved), read_server, say)
        new = msgspec.structs.replace(own_machine(config), **changes)
        async with connect(new) as client:
            await AddressChange(client, config, new, read_server, say).run(force=force)
        return new

    try:
        machine = asyncio.run(change())
    except KeyboardInterrupt:
        say("interrupted; run the same command again to finish the change")
        raise
    addresses = ", ".join(f"{each} ({network})" for network, each in machine.addresses.items())
    click.echo(f"{machine.name} is at {addresses}")
    if moved:
        say("once every machine has moved, run: plasma cluster start")
