"""`plasma cluster leave`: remove a machine from the cluster."""

import contextlib
import functools
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.local_endpoints import config_option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.cluster.machine_config import MachineConfig


@click.command(
    epilog=examples(
        "plasma host drain n3 && plasma cluster leave       # on n3",
        "plasma cluster leave n3                            # on another machine: n3 is permanently lost",
    )
)
@click.argument("name", required=False)
@click.option("--accept-data-loss", is_flag=True, help="Remove the lost machine although no other has its latest data.")
@config_option(metavar="FILE", help="Configuration file of `plasma server`.")
@cluster_command
def leave(settings: Settings, name: str | None, accept_data_loss: bool, config: Path) -> None:
    """Remove this machine from the cluster, or remove the permanently lost machine NAME.

    The command refuses while the machine runs VMs or holds the only up-to-date replica of a disk. The machine's
    services are stopped, and its data directory is kept. If the command is interrupted, run it again to finish.
    """
    from plasmacloud.cluster.machine_config import read_machine

    own = read_machine(config, lambda _roles: ())[0] if config.exists() else None
    if own is not None and name in (None, own.name):
        from plasmacloud.cluster.leave import archive_config
        from plasmacloud.cluster.links.service import remove_detours

        if accept_data_loss:
            raise click.UsageError("--accept-data-loss applies only to a lost machine, which you remove from another")
        _leave_and_stop(settings, own)
        remove_detours(own.run_dir)
        archive_config(own, config)
        say(f"this machine's data remains in {own.data_dir}; remove it before joining again")
        name = own.name
    elif name is None:
        raise ConfigError(
            "this machine is not in a cluster", hint="to remove a lost machine: plasma cluster leave NAME"
        )
    else:
        remove = functools.partial(_remove_lost, name=name, accept_data_loss=accept_data_loss)
        _as_task(settings, name, remove, "removed the lost machine")
    print_result({"name": name, "state": "left"}, settings.output, f"{name} has left the cluster")


def _as_task(settings: Settings, name: str, work: "Callable[[Client], Awaitable[None]]", result: str) -> None:
    async def recorded(client: "Client") -> None:
        async with recording_in_cloud(client, "leave", name, "host") as task:
            await work(client)
            task.result = result

    settings.run(recorded)


def _leave_and_stop(settings: Settings, own: "MachineConfig") -> None:
    """Remove this machine. The last step ends its access, so its response can be lost and it cannot be repeated."""
    from plasmacloud.client import ClientError
    from plasmacloud.cluster.leave import forget, give_up_authority, stop_server

    last_step = own.run_dir / "leaving"
    if not last_step.exists():
        _as_task(settings, own.name, lambda client: _leave(client, own), "the machine is no longer needed, and stops")
        say(f"stopping {own.name}")
        stop_server(own)
        settings.run(lambda client: _forget_roles(client, own.name))
        if own.closed:
            settings.run(lambda client: give_up_authority(client, own))
            last_step.touch()
    try:
        settings.run(lambda client: forget(client, own.name))
    except ClientError:
        if not own.closed:
            raise
        advice = f"if other machines still list it, run there: plasma cluster leave {own.name}"
        say(f"the store no longer answers {own.name}; {advice}", color="yellow")
    last_step.unlink(missing_ok=True)


async def _leave(client: "Client", machine: "MachineConfig") -> None:
    """Run the checks and removal steps that need the machine to be running."""
    from plasmacloud.base.address import parse_address
    from plasmacloud.cluster.leave import leave_store
    from plasmacloud.vmc.model.replica_status import read_replica_status
    from plasmacloud.vmc.service.vms import read_inventory

    inventory = await read_inventory(client)
    vms = [vm.name for vm in inventory.vms.values() if vm.owner is not None and vm.owner.host == machine.name]
    if vms:
        raise PlasmaError(f"{machine.name} still has VMs: {', '.join(vms)}", hint=f"plasma host drain {machine.name}")
    places = await read_replica_status(client, with_trash=True)
    here = {
        server.name
        for server in places.servers.values()
        if not server.backend and parse_address(server.address).host in (machine.address, machine.storage_address)
    }
    alone = [disk for disk, copies in places.copies.items() if copies.server in here and not places.is_safe(copies)]
    if alone:
        raise PlasmaError(
            f"{machine.name} has the only up-to-date replica of {', '.join(sorted(alone))}",
            hint="wait until `plasma pool list` shows that all disks are in sync",
        )
    if await leave_store(client, machine.name):
        say(f"{machine.name} is no longer a member of the store")


async def _forget_roles(client: "Client", name: str) -> None:
    """Delete the host, network and directory records of a stopped machine."""
    from plasmacloud.common.network_model.changes import remove_host
    from plasmacloud.common.network_model.errors import UnknownName
    from plasmacloud.operations.maintenance.departure import forget_directories_of
    from plasmacloud.vmc.service import hosts
    from plasmacloud.vmc.service.vms import NoSuchHost

    try:
        await hosts.remove(client, name)
    except NoSuchHost:
        pass  # never a host, or already removed
    with contextlib.suppress(UnknownName):
        await remove_host(client, name)
    await forget_directories_of(client, name)


async def _remove_lost(client: "Client", name: str, *, accept_data_loss: bool) -> None:
    """Remove a permanently lost machine from the cluster."""
    from plasmacloud.cluster.leave import forget, leave_store
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.vmc.model.replica_status import replica_status_in
    from plasmacloud.vmc.service.vms.live_inventory import read_cluster

    found = {machine.name: machine for machine in await list_machines(client)}
    if name not in found:
        raise ConfigError(f"machine {name!r} does not exist", hint=f"known machines: {', '.join(found)}")
    if found[name].status is not None:
        raise PlasmaError(f"{name} is still running", hint="run `plasma cluster leave` on that machine")
    places = replica_status_in((await read_cluster(client, raw=True)).view, with_trash=True)
    stranded = places.stranded_on(name)
    if stranded and not accept_data_loss:
        raise PlasmaError(
            f"{name} has data that no online machine has, so it was not removed: {', '.join(stranded)}",
            hint=f"start {name} again; if it is permanently lost, pass --accept-data-loss",
        )
    await _forget_roles(client, name)
    await forget(client, name)
    if await leave_store(client, name) and not found[name].witness:
        say(f"{name} may have a copy of the CA's key, which can sign certificates for any user: wipe its disks")
    for disk in stranded:
        say(f"{disk}: {places.say(places.copies[disk])}", color="yellow")
