"""`plasma cluster store`: choose the machines that run the store."""

from typing import TYPE_CHECKING

import click

from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import print_result, safe
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(cls=LazyGroup, epilog=examples("plasma cluster store add n4", "plasma cluster store remove n2"))
def store() -> None:
    """Choose the machines that run the store.

    The store is the cluster's configuration database. Run these commands as root on a machine of the cluster.
    """


@store.command(epilog=examples("plasma cluster store show"))
@cluster_command
def show(settings: Settings) -> None:
    """Show the store's members, and the running machines that have the CA key."""
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.cluster.membership.assignments import read_membership
    from plasmacloud.cluster.records import AUTO_MEMBERS, Seat

    async def read(client: "Client") -> tuple[bool, dict[str, list[str]]]:
        now, _ = await read_membership(client)
        return bool((await client.get(AUTO_MEMBERS)).kvs), {
            "members": sorted(now.voters),
            "catching_up": sorted(now.learners),
            "chosen_automatically": [name for name, it in now.machines.items() if it.seat is Seat.CHOSEN],
            "excluded": [name for name, it in now.machines.items() if it.seat is Seat.REMOVED],
            "ca_key": [it.name for it in await list_machines(client) if it.status and it.status.admits],
        }

    automatic, groups = settings.run(read)
    lines = [
        safe(f"{'CA key' if label == 'ca_key' else label.replace('_', ' ')}: {', '.join(names)}")
        for label, names in groups.items()
        if names
    ]
    print_result({"automatic": automatic, **groups}, settings.output, "\n".join([*lines, _describe(automatic)]))


@store.command(epilog=examples("plasma cluster store add n4"))
@click.argument("name", metavar="MACHINE")
@cluster_command
def add(settings: Settings, name: str) -> None:
    """Give a machine the store and backup roles, and the CA key.

    The key is copied from this machine, so run the command on one that has it. No VM is disturbed. If the command is
    interrupted, run it again.
    """
    from plasmacloud.cluster.membership.requests import add_member

    settings.run(lambda client: add_member(client, name, settings.tls, lambda text: say(safe(text))))
    print_result({"name": name, "member": True}, settings.output, f"{name} is a member of the store")


@store.command(epilog=examples("plasma cluster store remove n2"))
@click.argument("name", metavar="MACHINE")
@click.option("--force", is_flag=True, help="Proceed although fewer than three members remain.")
@cluster_command
def remove(settings: Settings, name: str, force: bool) -> None:
    """Take the store role and the CA key from a machine.

    The machine keeps its other roles. It deletes its copy of the store, except in a data-dir or wal-dir that you have
    set under [store]. It is never chosen automatically afterwards, so this also excludes a machine that is no member.
    """
    from plasmacloud.cluster.membership.requests import remove_member

    settings.run(lambda client: remove_member(client, name, lambda text: say(safe(text)), force=force))
    print_result({"name": name, "member": False}, settings.output, f"{name} is not a member of the store")


@store.command("set", epilog=examples("plasma cluster store set --automatic"))
@click.option("--automatic/--manual", default=None, help="Whether the cluster chooses members by itself.")
@cluster_command
def set_policy(settings: Settings, automatic: bool | None) -> None:
    """Turn automatic membership on or off.

    When it is on, the cluster replaces a removed member, and grows the store to five members from seven machines,
    spread across the zones. It is on in new clusters.
    """
    from plasmacloud.cluster.records import AUTO_MEMBERS

    if automatic is None:
        raise click.UsageError("pass --automatic or --manual")

    async def write(client: "Client") -> None:
        await (client.put(AUTO_MEMBERS) if automatic else client.delete(AUTO_MEMBERS))

    settings.run(write)
    print_result({"automatic": automatic}, settings.output, _describe(automatic))


def _describe(automatic: bool) -> str:
    return f"automatic membership is {'on' if automatic else 'off'}"
