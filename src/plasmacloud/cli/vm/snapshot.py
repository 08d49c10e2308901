"""`plasma vm snapshot`: take, list, roll back to and delete snapshots."""

import contextlib
import time
from typing import TYPE_CHECKING

import click
import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.confirmation import yes_option
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import Columns, format_time, print_listing, print_result, safe
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.storage.bad_blocks import incomplete_copy
from plasmacloud.cli.storage.transfer_progress import TransferProgress
from plasmacloud.cli.vm import losses
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.cli.vm.progress import follow
from plasmacloud.cli.vm.undo import asking_if_permanent, confirm_undoable, no_undo_option, purge_option
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus


@click.group(
    cls=LazyGroup,
    lazy={"job": Lazy("plasmacloud.cli.backup.job:snapshot_job", "Manage scheduled snapshots of selected VMs.")},
    epilog=examples("plasma vm snapshot create web1 before-upgrade", "plasma vm snapshot rollback web1 before-upgrade"),
)
def snapshot() -> None:
    """Take snapshots of a VM's disks, and roll back to them.

    A snapshot has all disks of a VM at one moment, with its UEFI variables and TPM state, but not its memory or
    settings. Every replica keeps it. It goes to the trash with the VM, so it is no backup.
    """


@snapshot.command(epilog=examples("plasma vm snapshot create web1 before-upgrade --description 'Debian 12'"))
@vm_argument
@click.argument("name")
@option("--description", default="", metavar="TEXT", help="A note that `list` shows.")
@project_command("vm")
def create(settings: CloudSettings, vm: str, name: str, description: str) -> None:
    """Take a snapshot of a running or stopped VM.

    A guest with the QEMU guest agent has its file systems frozen for a moment. On XFS and Btrfs pools no data is
    copied. Elsewhere it is, while the guest keeps running; with direct access to the store, Ctrl-C then discards the
    snapshot. Bad blocks are listed, and the exit code is then 7.
    """
    from plasmacloud.cli.common.cloud.transport import COPY_S
    from plasmacloud.vmc.model.bad_blocks import describe_bad_ranges
    from plasmacloud.vmc.service.snapshots.operations import SnapshotStatus

    began_s, tell = time.monotonic(), TransferProgress().tell
    body = {"name": name, "description": description}
    done = settings.call("POST", at("vms", vm, "snapshots"), SnapshotStatus, body, within_s=COPY_S, progress=tell)
    took_s = time.monotonic() - began_s
    if done.state != "ready":
        errors.say(f"a replica does not have the snapshot yet; see `plasma vm snapshot list {vm}`")
    where = safe(", ".join(done.servers))
    text = f"{vm}: took the snapshot {name} ({_consistency(done.quiesced)}) on {where} in {format_duration(took_s)}"
    print_result(msgspec.to_builtins(done) | {"seconds": round(took_s, 3)}, settings.output, text)
    for each in done.bad_ranges.items():
        errors.say(safe(describe_bad_ranges(*each)))
    if done.bad_ranges:
        raise incomplete_copy(f"the snapshot {name}", vm)


@snapshot.command("list", epilog=examples("plasma vm snapshot list web1", "plasma vm snapshot list web1 -o json"))
@vm_argument
@option("--undo", is_flag=True, help="Include the snapshots that can undo a recent change.")
@project_command("vm")
def list_snapshots(settings: CloudSettings, vm: str, undo: bool) -> None:
    """List a VM's snapshots, oldest first."""
    columns: Columns[SnapshotStatus] = {
        "NAME": lambda it: safe(it.name),
        "CREATED": lambda it: format_time(it.created_ns / 1e9),
        "STATE": lambda it: "damaged" if it.bad_ranges else it.state,
        "DISK SIZE": lambda it: format_size(sum(it.disks.values())),
        "CONSISTENCY": lambda it: _consistency(it.quiesced),
        "COPIES": lambda it: len(it.servers),
        "DESCRIPTION": lambda it: safe(it.description) + _expiry(it),
    }
    print_listing(settings.run(lambda cloud: cloud.snapshots(vm, undo=undo)), settings.output, columns)


@snapshot.command(
    epilog=examples(
        "plasma vm snapshot rollback web1 before-upgrade --start", "plasma vm snapshot rollback web1 clean --force"
    )
)
@vm_argument
@click.argument("name")
@option("--force", is_flag=True, help="Power a running VM off first, and start it again afterwards.")
@option("--start", is_flag=True, help="Start the VM afterwards.")
@duration_option("--within", default="5m", help="How long to wait for progress.")
@no_undo_option
@yes_option
@project_command("vm")
def rollback(
    settings: CloudSettings, vm: str, name: str, within: float, no_undo: bool, yes: bool, **flags: bool
) -> None:
    """Return a stopped VM's disks to a snapshot. Their current state is kept in another snapshot for a day.

    All snapshots are kept, including later ones. Disks keep their current size, and a disk that was added later keeps
    its data. Once requested, a rollback is finished even if this command or a storage server dies.
    """

    async def work(cloud: "Cloud", permanent: bool) -> bool:
        before = await _undo_snapshots(cloud, vm)
        ordered = await cloud.roll_back(
            vm, name, within, lambda message: errors.say(safe(message)), no_undo=permanent, **flags
        )
        for kept in (it for it in await _undo_snapshots(cloud, vm) if it not in before):
            errors.say(safe(f"to undo this within a day, run: plasma vm snapshot rollback {vm} {kept}"))
        if ordered.running:
            await follow(cloud, vm, ordered, within)
        return ordered.running

    with contextlib.suppress(PlasmaError):  # The caller may have no permission to see the pool.
        if settings.run(lambda cloud: losses.is_snapshot_damaged(cloud, vm, name)):
            errors.say(f"warning: the snapshot has bad blocks; afterwards, run `plasma pool bad-blocks {safe(vm)}`")
    confirm_undoable(
        settings,
        lambda cloud: losses.of_snapshot(cloud, vm, name, "everything written since "),
        permanent=no_undo,
        yes=yes,
    )
    began_s = time.monotonic()
    runs = asking_if_permanent(lambda permanent: settings.run(lambda cloud: work(cloud, permanent)), permanent=no_undo)
    state = "running" if runs else "stopped"
    took_s = time.monotonic() - began_s
    text = f"{vm} is rolled back to {name} and {state} after {format_duration(took_s)}"
    print_result({"vm": vm, "snapshot": name, "state": state, "seconds": round(took_s, 3)}, settings.output, text)


@snapshot.command(epilog=examples("plasma vm snapshot delete web1 before-upgrade"))
@vm_argument
@click.argument("name")
@purge_option
@yes_option
@project_command("vm")
def delete(settings: CloudSettings, vm: str, name: str, purge: bool, yes: bool) -> None:
    """Delete a snapshot. The VM, its other snapshots and its clones are unaffected.

    For a day, you can still clone it or roll back to it, under a name that begins with undo~. Deleting a snapshot with
    such a name is permanent.
    """
    from plasmacloud.vmc.model.ceph_pools import FULL_POOL_REMEDY
    from plasmacloud.vmc.model.trash import expires

    async def run(cloud: "Cloud", permanent: bool) -> bool:
        before = await _undo_snapshots(cloud, vm)
        await cloud.delete_snapshot(vm, name, purge=permanent)
        for kept in (it for it in await _undo_snapshots(cloud, vm) if it not in before):
            errors.say(safe(f"the snapshot is kept for a day as {kept}"))
        with contextlib.suppress(PlasmaError, KeyError):  # The caller may have no permission to see the pool.
            inventory = await cloud.inventory()
            spec, owner = inventory.vms[vm].spec, inventory.vms[vm].owner
            return bool(spec and owner and owner.host and inventory.pools[spec.pool].full)
        return False

    purge = purge or expires(name)
    confirm_undoable(settings, lambda cloud: losses.of_snapshot(cloud, vm, name), permanent=purge, yes=yes)
    result = {"vm": vm, "name": name, "state": "deleted"}
    if asking_if_permanent(lambda permanent: settings.run(lambda cloud: run(cloud, permanent)), permanent=purge):
        text = f"{vm}: the deletion of the snapshot {name} is pending, because the pool is full; {FULL_POOL_REMEDY}"
        print_result({**result, "pending": True}, settings.output, text)
    else:
        print_result(result, settings.output, f"{vm}: deleted the snapshot {name}")


async def _undo_snapshots(cloud: "Cloud", vm: str) -> list[str]:
    with contextlib.suppress(PlasmaError):  # The request reports what is wrong.
        return [it.name for it in await cloud.snapshots(vm) if it.expires_ns]
    return []


def _expiry(status: "SnapshotStatus") -> str:
    return f" (expires at {format_time(status.expires_ns / 1e9)})" if status.expires_ns else ""


def _consistency(quiesced: bool) -> str:
    return "quiesced" if quiesced else "crash-consistent"
