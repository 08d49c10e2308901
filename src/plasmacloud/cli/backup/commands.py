"""`plasma backup`: create, schedule and list backups, each verified by a test restore."""

import asyncio
import functools
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.throttling import throttled
from plasmacloud.base.units import format_size
from plasmacloud.cli.backup.options import (
    CREDENTIALS,
    METRICS_TOKEN,
    OF,
    boot_options,
    open_place,
    place_command,
    print_progress,
    route_of,
)
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, option, options
from plasmacloud.cli.common.output import emit, format_time, table
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option

if TYPE_CHECKING:
    from plasmacloud.backup.catalog.registry import Destination
    from plasmacloud.backup.destinations import BackupDestination
    from plasmacloud.backup.jobs.machine_table import Machine
    from plasmacloud.backup.jobs.model import TableSettings
    from plasmacloud.backup.records import Backup
    from plasmacloud.backup.services.machines import MachineSource
    from plasmacloud.backup.sources import Source
    from plasmacloud.client import Client

_RULES = ("daily", "weekly", "monthly")
_SECRETS = ("key-file", "s3-credentials", "metrics-token-file")
_KINDS = ("vms", "buckets", "metrics", "images")


_taking_options = options(
    option("--key-file", type=FILE, help="Encrypt with this key, created by `plasma backup key`."),
    option("--unencrypted", is_flag=True, help="Do without a key, and leave out or seal all secrets."),
    option("--vms", multiple=True, metavar="PATTERN", help="Select these VMs; '*' for all."),
    option("--buckets", multiple=True, metavar="PATTERN", help="Select these buckets."),
    option("--metrics", multiple=True, metavar="TENANT", help="Select these FlareDB tenants."),
    option("--images", multiple=True, metavar="POOL", help="Select the images of these pools."),
    option("--store-only", is_flag=True, help="Select no VMs, buckets, metrics or images."),
    option("--all", "everything", is_flag=True, help="Select everything, also for the role's default directory."),
    option("--election", metavar="URL", help="Also back up the election tables in this PostgreSQL."),
    option(
        "--keep",
        type=click.IntRange(min=1),
        default=14,
        help="Keep this many latest backups per source. The newest verified backup is always kept.",
    ),
    *(
        option(f"--keep-{rule}", type=click.IntRange(min=0), help=f"Also keep the last backup of this many {periods}.")
        for rule, periods in zip(_RULES, ("days", "weeks", "months"), strict=True)
    ),
    option("--boot", multiple=True, metavar="PATTERN", help="Verify these VMs by booting them, with no NIC."),
    boot_options,
    CREDENTIALS,
    METRICS_TOKEN,
    option("--machine", default=lambda: socket.gethostname().partition(".")[0], help="This machine's name."),
    option(
        "--machine-config",
        type=FILE,
        help="This machine's server.toml. With a key, its directory and the CA are backed up.  "
        "[default: that of `plasma server`]",
    ),
)


def _read_table(
    settings: Settings, place: str, given: dict[str, Any], notice: Callable[[str], object], every_s: float = 0.0
) -> "tuple[Machine, TableSettings, Destination]":
    from plasmacloud.backup.catalog.registry import Destination
    from plasmacloud.backup.jobs.machine_table import Machine
    from plasmacloud.backup.jobs.model import TableSettings

    named = tuple(f"{kind}/{pattern}" for kind in _KINDS for pattern in given[kind])
    if named and given["store_only"]:
        raise click.UsageError("--store-only cannot be combined with --vms, --buckets, --metrics or --images")
    if given["everything"] and (named or given["store_only"]):
        raise click.UsageError("--all cannot be combined with another selection")
    everything = given["everything"] or not (named or given["store_only"] or _is_unconfigured(settings, place))
    keep = {rule: given[f"keep_{rule}"] for rule in _RULES if given[f"keep_{rule}"] is not None}
    if click.get_current_context().get_parameter_source("keep") is not ParameterSource.DEFAULT:
        keep["last"] = given["keep"]
    destination = Destination.of("", place, given["key_file"], given["s3_credentials"])
    destination = destination.with_consent(given["unencrypted"])
    if "added" in given and not (given["key_file"] or given["s3_credentials"]):
        destination = given["added"]
    destination.open()  # Fail now if the settings are invalid.
    selected = TableSettings(
        place=destination.place,
        every_s=every_s,
        keep=keep,
        named=None if everything else named,
        metrics_token_file=str(given["metrics_token_file"] or ""),
        has_election=bool(given["election"]),
        **{name: given[name] for name in ("boot", "boot_expect", "boot_timeout_s")},
        **({"parallel": given["parallel"]} if given.get("parallel") else {}),
    )
    files = functools.cache(lambda: _own_machine(settings, given["machine_config"]))
    machine = Machine(given["machine"], settings.tls, given["election"], files, notice, _local_place(settings))
    return machine, selected, destination


async def _inherited_secrets(client: "Client", place: str) -> dict[str, Any]:
    """Return this machine's files of secrets that are declared for ``place``, or its destination if it has none."""
    from plasmacloud.backup.catalog.registry import Destination, Destinations

    named = Destination.of("", place)
    declared = (await Destinations().by_place(client)).get(named.place, named)
    if declared.secrets:
        return {"added": declared}
    files = {"key_file": Path(declared.key_file), "s3_credentials": Path(declared.s3_credentials)}
    return {name: file for name, file in files.items() if file.is_file()}


def _is_unconfigured(settings: Settings, place: str) -> bool:
    """Return whether this is the backup role's default directory, which shares its disk with the data."""
    return bool(local := _local_place(settings)) and Path(place).absolute() == Path(local)


def _local_place(settings: Settings) -> str:
    """Return the backup role's default directory, or an empty string if this is no machine of the cluster."""
    endpoints_file = Path(settings.endpoints.removeprefix("@")).absolute()
    return str(endpoints_file.parent.parent / "backup") if settings.endpoints.startswith("@") else ""


def _machine_config(settings: Settings, given: Path | None) -> Path | None:
    """Return the path of this machine's server.toml, if the machine belongs to the cluster that is backed up."""
    from plasmacloud.cli.common.local_endpoints import VARIABLE
    from plasmacloud.cluster.machine_config import DEFAULT_FILE

    return Path(os.environ.get(VARIABLE) or DEFAULT_FILE) if given is None and settings.own_cluster else given


def _scheduled_secrets(config: Path | None, place: str) -> dict[str, Path]:
    """Return the key and credentials of this machine's schedule by parameter name, if it backs up to ``place``.

    A manual backup without them would put unencrypted data beside the encrypted backups, and a restore with the key
    would refuse it.
    """
    from plasmacloud.cluster.machine_config import read_machine

    def canonical(destination: str) -> str:
        return destination.rstrip("/") if "://" in destination else os.path.realpath(os.path.expanduser(destination))

    schedule = read_machine(config, lambda _roles: ())[1].get("backup", {}) if config else {}
    named = schedule.get("destination", [])
    places = [str(each).partition("=")[2] for each in (named if isinstance(named, list) else [named])]
    if canonical(place) not in map(canonical, filter(None, [str(schedule.get("to", "")), *places])):
        return {}
    return {key.replace("-", "_"): Path(str(schedule[key])).expanduser() for key in _SECRETS if key in schedule}


def _own_machine(settings: Settings, config: Path | None) -> "MachineSource | None":
    from plasmacloud.backup.services.machines import MachineSource
    from plasmacloud.cluster.machine_config import read_machine

    if (config := _machine_config(settings, config)) is None:
        return None
    machine, _ = read_machine(config, lambda _roles: ())
    return MachineSource(machine.name, config.absolute(), Path(machine.pki) if machine.pki else None)


@click.group(
    cls=LazyGroup,
    supervised="serve",
    lazy={
        "status": Lazy("plasmacloud.cli.backup.coverage:status", "Show what has a recent backup."),
        "exclude": Lazy("plasmacloud.cli.backup.coverage:exclude", "Leave a VM, bucket or tenant out of backups."),
        "include": Lazy("plasmacloud.cli.backup.coverage:include", "Undo an exclusion."),
        "job": Lazy("plasmacloud.cli.backup.job:job", "Manage scheduled backups."),
        "catalog": Lazy("plasmacloud.cli.backup.contents:catalog", "List the sources that have backups."),
        "destination": Lazy("plasmacloud.cli.backup.catalog:destination", "Manage the cluster's destinations."),
        "sealing-key": Lazy(
            "plasmacloud.cli.backup.sealing_key:sealing_key", "Export or import the key of sealed secrets."
        ),
        "confirm-master-key": Lazy(
            "plasmacloud.cli.backup.master_key:confirm_master_key", "Confirm your copy of the S3 master key."
        ),
        "verify": Lazy("plasmacloud.cli.backup.verify:verify", "Read back stored backups, and record any damage."),
        "prune": Lazy("plasmacloud.cli.backup.prune:prune", "Delete expired backups without taking one."),
        "delete": Lazy("plasmacloud.cli.backup.delete:delete", "Delete one backup."),
        "purge": Lazy("plasmacloud.cli.backup.delete:purge", "Delete all backups of a deleted VM or bucket."),
        "copy": Lazy("plasmacloud.cli.backup.copy:copy", "Keep a second copy of a destination."),
        "hold": Lazy("plasmacloud.cli.backup.prune:hold", "Keep a backup from being pruned, or release it."),
        "restore-store": Lazy(
            "plasmacloud.cli.backup.restore:restore_store", "Restore the store into a new directory."
        ),
        "restore-vm": Lazy("plasmacloud.cli.backup.restore_vm:restore_vm", "Restore a VM, as a new one or in place."),
        "attach-disk": Lazy("plasmacloud.cli.backup.restore_vm:attach_disk", "Add one disk of a backup to a VM."),
        "restore-bucket": Lazy("plasmacloud.cli.backup.restore:restore_bucket", "Restore the objects of a bucket."),
        "restore-all": Lazy("plasmacloud.cli.backup.restore:restore_all", "Restore all data after a disaster."),
        "resume": Lazy("plasmacloud.cli.backup.resume:resume", "End the silence of a restored cluster."),
        "fetch": Lazy("plasmacloud.cli.backup.restore:fetch", "Write a backup's contents to a file."),
        "browse": Lazy("plasmacloud.cli.backup.files:browse", "List the files in a VM's backup."),
        "fetch-files": Lazy("plasmacloud.cli.backup.files:fetch_files", "Copy files from a VM's backup."),
    },
    epilog=examples(
        "plasma backup job create nightly --at 02:30",
        "plasma backup run /mnt/nas/plasma --key-file backup.key    # back up now, with a test restore",
        "plasma backup list /mnt/nas/plasma",
        "plasma backup restore-store /mnt/nas/plasma --name n1 --data-dir /var/lib/chainfire",
    ),
)
def backup() -> None:
    """Back up the store, VMs, images, objects and metrics. A PLACE is a directory or s3://BUCKET/PREFIX.

    `list`, `verify`, `prune` and `restore-bucket` also take cluster://NAME, one of the cluster's destinations.

    A backup counts only after a test restore has verified it. A new PLACE needs --key-file or --unencrypted.
    """
    from plasmacloud.base.memory.allocator import keep_large_buffers

    keep_large_buffers()


@backup.command(
    epilog=examples(
        "plasma backup run /mnt/nas/plasma --vms 'web*' --metrics default",
        "plasma backup run s3://offsite/plasma --key-file /etc/plasma/backup.key --keep 30",
    )
)
@click.argument("place")
@_taking_options
@option("--no-trial", is_flag=True, help="Skip the test restore.")
@option("--full", is_flag=True, help="Read all data instead of only the changes. VMs still store only changed blocks.")
@cluster_command
def run(settings: Settings, place: str, *, no_trial: bool, full: bool = False, **given: Any) -> None:
    """Back up to PLACE now, and verify each backup with a test restore. The cluster keeps serving.

    Everything that is not excluded is backed up, unless you select sources. The store is included too. Without any
    --keep option, the rules that PLACE remembers apply. If PLACE is one of the cluster's destinations, this
    machine's copies of its key and credentials are the defaults.

    Exit code 7 means that PLACE is not writable or that a backup could not be restored.
    """
    from msgspec.structs import replace

    secrets = _scheduled_secrets(_machine_config(settings, given["machine_config"]), place)
    if not secrets and settings.own_cluster:
        secrets = settings.run(lambda client: _inherited_secrets(client, place))
    for name, file in secrets.items():
        given[name] = given.get(name) or file
    progress, taken = throttled(print_progress), dict[str, dict[str, Any]]()
    machine, selected, destination = _read_table(settings, place, given, errors.say)
    schedule = replace(
        machine.schedule(selected, destination),
        trial=not no_trial,
        full=full,
        progress=lambda source, read: progress(source.below, read),
    )

    def tell(place: "BackupDestination", subject: "Source", made: "Backup") -> None:
        taken[subject.below] = _plain(made)
        if settings.output == "table":
            click.echo(f"{place}/{made.name}: {format_size(made.size_bytes)}, {_verification(made)}")

    problems = settings.run(lambda client: schedule.take_due(client, tell))
    if settings.output != "table" and taken:
        emit({**taken.pop("", {}), "others": taken}, settings.output)
    for problem in problems[1:]:
        errors.say(str(problem), color="red")
    if problems:
        raise problems[0]


@backup.command(epilog=examples("plasma backup serve --to /mnt/nas/plasma --key-file backup.key --every 6h"))
@option("--to", "place", required=True, metavar="PLACE", help="A directory or s3://BUCKET/PREFIX.")
@_taking_options
@duration_option("--every", "every_s", default="6h", help="Interval.")
@option(
    "--parallel",
    type=click.IntRange(min=1),
    help="The most VMs that all machines back up to one destination at once.  [default: 4]",
)
@option(
    "--destination", "destinations", multiple=True, metavar="NAME=PLACE", help="A further destination for backup jobs."
)
@log_options
@cluster_command
def serve(settings: Settings, place: str, *, every_s: float, log_level: str, log_format: str, **given: Any) -> None:
    """Run backup jobs, in the foreground. Logs go to stderr.

    The options declare destinations of the cluster, and the job `server.toml`. The first machine to find a job due
    runs it. `plasma doctor` warns when the latest backup is too old.
    """
    from plasmacloud.backup.catalog.registry import Destination
    from plasmacloud.backup.jobs.machine_table import MachineTable
    from plasmacloud.backup.jobs.runner import JobRunner
    from plasmacloud.base.logging import configure_logging, get_logger
    from plasmacloud.base.signals import stop_on_signals

    configure_logging(log_level, log_format)
    machine, selected, to = _read_table(settings, place, given, functools.cache(get_logger("backup").warning), every_s)
    schedule, declared = machine.schedule(selected, to), [] if _is_unconfigured(settings, place) else [to]
    for name, _, where in (each.partition("=") for each in given["destinations"]):
        if not name or not where:
            raise click.UsageError("--destination must have the form NAME=PLACE")
        further = Destination.of(name, where, given["key_file"], given["s3_credentials"])
        declared.append(further.with_consent(given["unencrypted"]))

    async def work(client: "Client") -> None:
        task = asyncio.create_task(JobRunner(client, schedule, {}, MachineTable(machine, selected, to, declared)).run())
        stop_on_signals(task.cancel, log=get_logger("backup"))
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    settings.run(work)


@backup.command(
    "list", epilog=examples("plasma backup list /mnt/nas/plasma", "plasma backup list /mnt/nas/plasma --of vms/web1")
)
@click.argument("place")
@OF
@CREDENTIALS
@place_command
def list_backups(settings: Settings, place: str, of: str, s3_credentials: Path | None) -> None:
    """List the backups of one source in PLACE, newest first. `plasma backup catalog PLACE` lists the sources."""
    from plasmacloud.backup.records import Backup

    if of.strip("/") in (*_KINDS, "machines"):
        raise ConfigError(f"--of needs one source: {of.strip('/')}/NAME", hint="see `plasma backup catalog PLACE`")
    if route := route_of(place, "backups"):
        found = CloudSettings(settings).call("GET", route, list[Backup], query={"of": of})
    else:
        where = open_place(settings, place, s3_credentials).below(of)
        if "://" not in place and not Path(str(where)).is_dir():
            raise ConfigError(f"directory {where} does not exist", hint="`plasma backup run PLACE` creates it")
        found = asyncio.run(where.backups())
    if settings.output != "table":
        emit([_plain(each) for each in found], settings.output)
        return
    rows = [
        [
            each.name,
            format_time(each.taken_ns / 1e9),
            format_size(each.size_bytes),
            each.keys or "",
            each.revision or "",
            "encrypted" if each.sealed else "",
            _verification(each),
        ]
        for each in found
    ]
    table(["BACKUP", "TAKEN", "SIZE", "KEYS", "REVISION", "", "TEST RESTORE"], rows)


@backup.command(epilog=examples("plasma backup key /etc/plasma/backup.key"))
@click.argument("file", type=FILE)
def key(file: Path) -> None:
    """Generate a backup encryption key. Keep a copy elsewhere: encrypted backups cannot be restored without it."""
    from plasmacloud.backup.encryption import make_key

    make_key(file)
    click.echo(f"wrote {file}; keep a copy separately from the backups")


def _verification(backup: "Backup") -> str:
    if backup.failed:
        return f"cannot be restored{' completely' if backup.partial else ''}: {backup.problem}"
    if backup.unprotected:
        return f"not immutable: {backup.unprotected}"
    if backup.trial is None:
        return "not verified"
    skipped = f"incomplete: it lacks {backup.skipped} objects that need a client's key; " if backup.skipped else ""
    return f"{skipped}test-restored in {backup.trial.took_s} s{backup.warning and f'; {backup.warning}'}"


def _plain(backup: "Backup") -> dict[str, Any]:
    import msgspec

    return {
        **msgspec.to_builtins(backup),
        "proven": backup.proven,
        "complete": not (backup.failed or backup.skipped or backup.excluded),
    }
