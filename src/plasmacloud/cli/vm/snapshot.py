"""`plasma vm snapshot`: take, list, roll back to and delete snapshots."""

import time
from datetime import datetime
from typing import TYPE_CHECKING

import click
import msgspec

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm.progress import follow, safe

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.vmc.model.records import VmSpec

_vm_argument = click.argument("vm", shell_complete=completion.vms)


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma vm snapshot create web1 before-upgrade", "plasma vm snapshot rollback web1 before-upgrade"),
)
def snapshot() -> None:
    """Take snapshots of a VM's disks, and roll back to them.

    A snapshot has all disks of a VM at one moment, with its UEFI variables and TPM state, but not its memory or
    settings. Every replica keeps it. It is deleted with the VM, so it is no backup.
    """


@snapshot.command(epilog=examples("plasma vm snapshot create web1 before-upgrade --description 'Debian 12'"))
@_vm_argument
@click.argument("name")
@click.option("--description", default="", metavar="TEXT", help="A note that `list` shows.")
@cluster_command
def create(settings: Settings, vm: str, name: str, description: str) -> None:
    """Take a snapshot of a running or stopped VM.

    A guest with the QEMU guest agent has its file systems frozen for a moment. On XFS and Btrfs pools no data is
    copied. Elsewhere it is, while the guest keeps running; Ctrl-C then discards the snapshot.
    """
    from plasmacloud.vmc.service.snapshots.operations import create_snapshot

    began_s, tell = time.monotonic(), TransferProgress().tell
    done = settings.run(
        lambda client: create_snapshot(client, vm, name, settings.tls, description=description, progress=tell)
    )
    took_s = time.monotonic() - began_s
    if done.state != "ready":
        errors.say(f"a replica does not have the snapshot yet; see `plasma vm snapshot list {vm}`")
    if settings.output != "table":
        emit(msgspec.to_builtins(done) | {"seconds": round(took_s, 3)}, settings.output)
        return
    where = safe(", ".join(done.servers))
    click.echo(
        f"{vm}: took the snapshot {name} ({_consistency(done.quiesced)}) on {where} in {format_duration(took_s)}"
    )


@snapshot.command("list", epilog=examples("plasma vm snapshot list web1", "plasma vm snapshot list web1 -o json"))
@_vm_argument
@cluster_command
def list_snapshots(settings: Settings, vm: str) -> None:
    """List a VM's snapshots, oldest first."""
    from plasmacloud.vmc.service.snapshots import operations

    found = settings.run(lambda client: operations.list_snapshots(client, vm))
    if settings.output != "table":
        emit(msgspec.to_builtins(found), settings.output)
        return
    rows = [
        [
            safe(each.name),
            datetime.fromtimestamp(each.created_ns / 1e9).astimezone().strftime("%Y-%m-%d %H:%M:%S"),
            each.state,
            format_size(sum(each.disks.values())),
            _consistency(each.quiesced),
            str(len(each.servers)),
            safe(each.description) or "-",
        ]
        for each in found
    ]
    table(["NAME", "CREATED", "STATE", "DISK SIZE", "CONSISTENCY", "COPIES", "DESCRIPTION"], rows)


@snapshot.command(
    epilog=examples(
        "plasma vm snapshot rollback web1 before-upgrade --start", "plasma vm snapshot rollback web1 clean --force"
    )
)
@_vm_argument
@click.argument("name")
@click.option("--force", is_flag=True, help="Power a running VM off first, and start it again afterwards.")
@click.option("--start", is_flag=True, help="Start the VM afterwards.")
@click.option(
    "--within", type=Duration(), default="5m", show_default=True, metavar="TIME", help="How long to wait for progress."
)
@cluster_command
def rollback(settings: Settings, vm: str, name: str, force: bool, start: bool, within: float) -> None:
    """Return a stopped VM's disks to a snapshot. Everything written since then is permanently lost.

    All snapshots are kept, including later ones. Disks keep their current size, and a disk that was added later keeps
    its data. Once requested, a rollback is finished even if this command or a storage server dies.
    """
    from plasmacloud.vmc.service.snapshots.rollback import await_rollback, request_rollback

    async def work(client: "Client") -> bool:
        ordered = await request_rollback(client, vm, name, settings.tls, force=force, start=start)

        async def already_ordered(_client: "Client") -> "VmSpec":
            return ordered

        await await_rollback(client, ordered, within, lambda message: errors.say(safe(message)))
        if ordered.running:
            await follow(client, vm, already_ordered, within, None)
        return ordered.running

    began_s = time.monotonic()
    state = "running" if settings.run(work) else "stopped"
    took_s = time.monotonic() - began_s
    if settings.output != "table":
        emit({"vm": vm, "snapshot": name, "state": state, "seconds": round(took_s, 3)}, settings.output)
        return
    click.echo(f"{vm} is rolled back to {name} and {state} after {format_duration(took_s)}")


@snapshot.command(epilog=examples("plasma vm snapshot delete web1 before-upgrade"))
@_vm_argument
@click.argument("name")
@cluster_command
def delete(settings: Settings, vm: str, name: str) -> None:
    """Permanently delete a snapshot. The VM, its other snapshots and its clones are unaffected."""
    from plasmacloud.vmc.service.snapshots.operations import delete_snapshot

    settings.run(lambda client: delete_snapshot(client, vm, name))
    if settings.output != "table":
        emit({"vm": vm, "name": name, "state": "deleted"}, settings.output)
        return
    click.echo(f"{vm}: deleted the snapshot {name}")


def _consistency(quiesced: bool) -> str:
    return "quiesced" if quiesced else "crash-consistent"
