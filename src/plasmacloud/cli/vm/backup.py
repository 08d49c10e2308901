"""`plasma vm backup`: list, take and restore the backups of one VM, at the cluster's destinations."""

import time
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.backup.options import FORCE_RELEASE, HOLD, TRUST_DISK
from plasmacloud.cli.backup.restore_output import confirm_overwrite, describe_holds, show_plan, show_result
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.output import Columns, emit, format_time, print_listing, print_result, safe
from plasmacloud.cli.vm.options import vm_argument
from plasmacloud.cli.vm.undo import asking_if_permanent, no_undo_option

if TYPE_CHECKING:
    from plasmacloud.operations.api.backup_routes import VmBackup

T = TypeVar("T")


@click.group(
    cls=LazyGroup,
    lazy={
        "delete": Lazy("plasmacloud.cli.backup.delete:delete_of_vm", "Delete one backup."),
        "browse": Lazy("plasmacloud.cli.backup.files:browse_of_vm", "List the files in a backup."),
        "fetch-files": Lazy("plasmacloud.cli.backup.files:fetch_files_of_vm", "Copy files from a backup."),
    },
    epilog=examples("plasma vm backup create web1", "plasma vm backup list web1"),
)
def backup() -> None:
    """Back up a VM to the cluster's backup destination, and restore its backups.

    An API server does the work, so these commands need a login or a cluster machine. `plasma backup` works with any
    destination that this machine can reach.
    """


@backup.command("list", epilog=examples("plasma vm backup list web1"))
@vm_argument
@project_command("vm")
def list_backups(settings: CloudSettings, vm: str) -> None:
    """List a VM's backups at all destinations and under its former names, newest first. It may be deleted."""
    from plasmacloud.operations.api.backup_routes import VmBackup

    columns: Columns[VmBackup] = {
        "BACKUP": lambda it: safe(it.name),
        "TAKEN": lambda it: format_time(it.taken_ns / 1e9),
        "SIZE": lambda it: format_size(it.size_bytes),
        "TEST RESTORE": _verification,
        "DESTINATION": lambda it: safe(it.destination),
        "DISKS": lambda it: safe(_contents(it)),
        "HELD": lambda it: describe_holds(it.holds),
    }
    print_listing(_call(settings, "GET", list[VmBackup], vm), settings.output, columns)


@backup.command(epilog=examples("plasma vm backup create web1"))
@vm_argument
@project_command("vm")
def create(settings: CloudSettings, vm: str) -> int:
    """Back up a VM while it keeps running, and verify the backup by a test restore.

    The exit code is 7 if the backup cannot be restored. Ctrl-C ends the command but not the backup.
    """
    from plasmacloud.operations.api.backup_routes import VmBackup

    began_s = time.monotonic()
    made = _call(settings, "POST", VmBackup, vm)
    took = format_duration(time.monotonic() - began_s)
    text = f"{vm}: {safe(made.name)}, {format_size(made.size_bytes)}, {_verification(made)}, after {took}"
    print_result(made, settings.output, text)
    return ExitCode.OK if made.verified else ExitCode.STORAGE


@backup.command(
    epilog=examples(
        "plasma vm backup restore web1 vm-20261223T060000Z --as web1-of-monday --start",
        "plasma vm backup restore web1 --in-place --dry-run",
        "plasma vm backup restore db1 --disk data --as rescue   # add a copy of one disk to the VM rescue",
    )
)
@vm_argument
@click.argument("name", default="latest", metavar="[BACKUP]")
@click.option(
    "--as", "new_name", default="", metavar="NAME", help="The new VM, or the VM that gets --disk.  [default: VM]"
)
@click.option("--pool", default="", help="Pool for the new VM's disks.  [default: the original pool]")
@click.option("--start", is_flag=True, help="Start the VM after restoring it.")
@click.option("--live", is_flag=True, help="Start the VM at once, while its data follows in the background.")
@click.option("--in-place", is_flag=True, help="Overwrite the disks of the stopped VM, and keep its settings.")
@click.option("--disk", default="", help="Restore only this disk: in place, or else as a further, new disk.")
@TRUST_DISK
@no_undo_option
@click.option("--destination", default="", metavar="NAME", help="Use only the backups at this destination.")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option("--yes", is_flag=True, help="With --in-place: do not ask for confirmation.")
@project_command("vm")
def restore(settings: CloudSettings, vm: str, name: str, new_name: str, dry_run: bool, yes: bool, **given: Any) -> None:
    """Restore BACKUP, or the newest verified backup, as a new VM in the same project. Only --in-place overwrites."""
    from plasmacloud.backup.services.restore_plan import RestorePlan
    from plasmacloud.operations.api.backup_routes import RestoredVm
    from plasmacloud.vmc.service.convergence import NotConverging

    body = {field: value for field, value in {"name": new_name, **given}.items() if value}
    if dry_run or given["in_place"]:
        query = {"target": new_name} | {
            key: body[key] for key in body.keys() & {"in_place", "disk", "destination", "live"}
        }
        plan = _call(settings, "GET", RestorePlan, vm, name, "plan", query=query)
        show_plan(plan, settings.output, dry_run=dry_run)
        if dry_run:
            return
        if not yes:
            confirm_overwrite(plan, no_undo=given["no_undo"])
        name, body["destination"] = plan.backup, plan.destination  # A newer one may appear meanwhile.

    def request(permanent: bool) -> RestoredVm:
        return _call(
            settings, "POST", RestoredVm, vm, name, "restore", body=body | {"no_undo": True} if permanent else body
        )

    made = asking_if_permanent(request, permanent=given["no_undo"])
    if settings.output != "table":
        emit(made, settings.output)
    else:
        assert made.plan is not None
        for remark in made.remarks if given["in_place"] else [*made.plan.summary, *made.remarks]:
            errors.say(remark)
        show_result(made.plan, started=given["start"], live=given["live"])
    if made.start_problem:
        raise NotConverging(safe(made.start_problem), hint=f"see `plasma vm show {safe(made.name)}`")


@backup.command(epilog=examples("plasma vm backup hold db1 vm-20261223T060000Z --for 90d --reason 'before the attack'"))
@vm_argument
@click.argument("name", metavar="BACKUP")
@HOLD
@project_command("vm")
def hold(settings: CloudSettings, vm: str, name: str, reason: str, for_s: float | None) -> None:
    """Keep BACKUP from being pruned. This replaces an operator's earlier hold on it."""
    from plasmacloud.backup.holds import Hold

    made = _call(settings, "PUT", Hold, vm, name, "hold", body={"reason": reason, "for_s": for_s or 0})
    print_result(made, settings.output, f"{name} is held: {describe_holds([made])}")


@backup.command(epilog=examples("plasma vm backup release db1 vm-20261223T060000Z"))
@vm_argument
@click.argument("name", metavar="BACKUP")
@FORCE_RELEASE
@project_command("vm")
def release(settings: CloudSettings, vm: str, name: str, force: bool) -> None:
    """End an operator's hold on BACKUP. If it has expired, the next prune deletes it."""
    _call(settings, "DELETE", type(None), vm, name, "hold", query={"force": force})
    errors.say(f"released {'the holds' if force else 'the hold of the operator'} on {name}")


def _contents(backup: "VmBackup") -> str:
    parts = [", ".join(backup.disks or ["not recorded"])]
    if excluded := backup.excluded_disks:
        parts.append(f"without {', '.join(excluded)}")
    if backup.quiesced:
        parts.append("quiesced")
    if backup.of_earlier_vm:
        parts.append("of an earlier VM with this name")
    return "; ".join(parts)


def _call(
    settings: CloudSettings, method: str, kind: type[T], vm: str, *below: str, body: object = None, query: object = None
) -> T:
    from plasmacloud.cli.common.cloud.transport import COPY_S
    from plasmacloud.identity.api_paths import at

    path = at("vms", vm, "backups", *below)
    return settings.call(method, path, kind, body, query=query, within_s=COPY_S, on_server=True)


def _verification(backup: "VmBackup") -> str:
    if backup.verified:
        return "verified"
    state = "failed" if backup.available else "unavailable"
    return safe(f"{state}: {backup.problem}") if backup.problem else "not verified"
