"""`plasma trash`: list, restore and purge deleted VMs and disks."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import confirm_loss, yes_option
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import Columns, format_time, print_listing, print_result, safe
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.service.trash import TrashEntry

_entry_argument = click.argument("entry", metavar="VM|VM/DISK|ID")


@click.group(cls=LazyGroup, epilog=examples("plasma trash list", "plasma trash restore db1"))
def trash() -> None:
    """Restore deleted VMs and disks.

    They stay in the trash for a day, and count against no quota. The oldest go earlier if a drive is nearly full.
    """


@trash.command("list", epilog=examples("plasma trash list", "plasma trash list -o json"))
@project_command()
def list_trash(settings: CloudSettings) -> None:
    """List the deleted VMs and disks, oldest first."""
    columns: Columns[TrashEntry] = {
        "NAME": lambda it: safe(it.label),
        "KIND": lambda it: it.kind,
        "ID": lambda it: safe(it.id),
        "DISK SIZE": lambda it: format_size(sum(it.disks.values())),
        "DELETED": lambda it: format_time(it.deleted_ns / 1e9),
        "EXPIRES": lambda it: format_time(it.expires_ns / 1e9) if it.expires_ns else "when it is purged",
    }
    print_listing(read_entries(settings, settings.project or ""), settings.output, columns)


@trash.command(
    epilog=examples(
        "plasma trash restore db1 && plasma vm start db1",
        "plasma trash restore db1 --as db1-old",
        "plasma trash restore db1/data",
    )
)
@_entry_argument
@click.option("--as", "new_name", default="", metavar="NAME", help="Another name for the VM or the disk.")
@project_command()
def restore(settings: CloudSettings, entry: str, new_name: str) -> None:
    """Bring back a VM with its settings and snapshots, or a disk. A name selects the one that was deleted last.

    The VM is stopped, and the disk is detached.
    """
    from plasmacloud.vmc.service.trash import RestoredEntry

    chosen = _matches(settings, entry)[-1]
    done = settings.call("POST", at("trash", chosen.id, "restore"), RestoredEntry, query={"as": new_name})
    for warning in done.warnings:
        errors.say(safe(f"warning: {warning}"))
    what = f"the disk {done.disk} of {done.vm}" if done.disk else done.vm
    then = f"attach it with: plasma vm disk attach {done.vm} {done.disk}" if done.disk else ""
    text = f"restored {what}, which was deleted at {format_time(chosen.deleted_ns / 1e9)}"
    print_result(done, settings.output, safe(f"{text}; {then or f'start it with: plasma vm start {done.vm}'}"))


@trash.command(epilog=examples("plasma trash purge db1", "plasma trash purge 3f9c21aa"))
@_entry_argument
@yes_option
@project_command()
def purge(settings: CloudSettings, entry: str, yes: bool) -> None:
    """Permanently delete a VM or a disk that is in the trash. The pool frees its space in the background."""
    chosen, *others = _matches(settings, entry)
    if others:
        ids = ", ".join(it.id for it in (chosen, *others))
        raise ConfigError(f"the trash has several entries named {entry}", hint=f"give one of their IDs: {ids}")
    confirm_loss(settings, f"{chosen.label}, which was deleted at {format_time(chosen.deleted_ns / 1e9)}", yes=yes)
    settings.call("DELETE", at("trash", chosen.id), object)
    print_result({"id": chosen.id, "state": "purged"}, settings.output, safe(f"purged {chosen.label}"))


def read_entries(settings: CloudSettings, project: str = "") -> "list[TrashEntry]":
    from plasmacloud.vmc.service.trash import TrashEntry

    return settings.call("GET", "/v1/trash", list[TrashEntry], query={"project": project})


def _matches(settings: CloudSettings, given: str) -> "list[TrashEntry]":
    """Return the entries that a name or an ID stands for, oldest first. Raises `NotInTrash`."""
    from plasmacloud.vmc.service.trash import NotInTrash

    entries, (vm, _, disk) = read_entries(settings), given.partition("/")
    named = [it for it in entries if (it.vm, it.disk or "") == (settings.qualify(vm), disk)]
    if not (matches := [it for it in entries if it.id == given] or named):
        raise NotInTrash(given)
    return matches
