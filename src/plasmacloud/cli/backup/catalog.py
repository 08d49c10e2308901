"""`plasma backup destination`: where the cluster keeps its backups."""

import time
from pathlib import Path
from typing import TypeVar

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.confirmation import confirm, yes_option
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, format_time, print_result, safe, table
from plasmacloud.cli.common.password_input import ask_password, read_password
from plasmacloud.identity.api_paths import at

T = TypeVar("T")


@click.group(cls=LazyGroup, epilog=examples("plasma backup destination list"))
def destination() -> None:
    """Manage the cluster's destinations, including those that a server.toml declares under [backup]."""


@destination.command(epilog=examples("plasma backup destination create default /mnt/nas/plasma --key-file backup.key"))
@click.argument("name")
@click.argument("place")
@option("--key-file", type=FILE, help="The encryption key from `plasma backup key`.  [default: prompt]")
@option("--unencrypted", is_flag=True, help="Do without a key. Such backups lack all keys and credentials.")
@option("--s3-endpoint", default="", metavar="URL", help="The endpoint of a bucket.")
@option("--s3-region", default="", metavar="NAME", help="Its region.  [default: us-east-1]")
@option("--s3-access-key", default="", metavar="ID", help="Its access key.")
@option("--s3-secret-key-file", type=FILE, help="A file with its secret key.")
@cloud_command
def create(
    settings: CloudSettings, name: str, key_file: Path | None, s3_secret_key_file: Path | None, **body: object
) -> None:
    """Add a destination for backup jobs: a directory that all machines have mounted, or s3://BUCKET/PREFIX.

    The one with the NAME default also gets the backups that users take. The cluster stores the key but never shows it,
    so keep a copy elsewhere.
    """
    hint = "create one with `plasma backup key FILE` and pass it as --key-file, or pass --unencrypted"
    if key_file or not body["unencrypted"]:
        body["key"] = ask_password(key_file, "encryption key", "no encryption key was given", hint=hint)
    if not body["unencrypted"]:
        del body["unencrypted"]  # The previous release refuses the field even if it is false.
    body["s3_secret_key"] = read_password(s3_secret_key_file) if s3_secret_key_file else ""
    settings.call("PUT", at("backup-destinations", name), object, body, within_s=60, repeatable=True)
    following = f"plasma backup destination confirm-key {name}" if "key" in body else "plasma backup job create"
    print_result({"name": name}, settings.output, f"added the destination {name}; next, see `{following}`")


@destination.command("confirm-key", epilog=examples("plasma backup destination confirm-key default"))
@click.argument("name")
@option("--key-file", type=FILE, help="Your copy of the key.  [default: prompt]")
@cloud_command
def confirm_key(settings: CloudSettings, name: str, key_file: Path | None) -> None:
    """Prove that you have a copy of a destination's key, by reading it back from where you keep it.

    Without a copy outside the cluster, the backups are lost together with the cluster.
    """
    key = ask_password(key_file, "your copy of the key", "no key was given", hint="pass --key-file")
    body = {"key": key, "file": str(key_file.absolute()) if key_file else ""}
    settings.call("POST", at("backup-destinations", name, "confirm-key"), object, body, repeatable=True)
    print_result({"name": name}, settings.output, f"your copy is the key of {name}; keep it outside the cluster")


@destination.command(
    "set", epilog=examples("plasma backup destination set offsite --s3-access-key ID --s3-secret-key-file secret")
)
@click.argument("name")
@option("--s3-endpoint", metavar="URL", help="The endpoint of the bucket.")
@option("--s3-region", metavar="NAME", help="Its region.")
@option("--s3-access-key", metavar="ID", help="Its access key.")
@option("--s3-secret-key-file", type=FILE, help="A file with its secret key.")
@cloud_command
def set_destination(settings: CloudSettings, name: str, s3_secret_key_file: Path | None, **given: str | None) -> None:
    """Change the given S3 settings of a destination. Its place and its encryption key cannot be changed."""
    given["s3_secret_key"] = read_password(s3_secret_key_file) if s3_secret_key_file else None
    if not (patch := {field: value for field, value in given.items() if value is not None}):
        raise click.UsageError("specify at least one setting to change")
    settings.call("PATCH", at("backup-destinations", name), object, patch, within_s=60, repeatable=True)
    print_result({"name": name}, settings.output, f"changed the destination {name}")


@destination.command("list", epilog=examples("plasma backup destination list"))
@cloud_command
def list_destinations(settings: CloudSettings) -> None:
    """List the destinations with the machines that can use them, and their space and lock as last measured."""
    from plasmacloud.backup.catalog.administration import DestinationStatus

    destinations = _call(settings, "GET", list[DestinationStatus], "backup-destinations")
    if settings.output != "table":
        emit(destinations, settings.output)
        return
    rows = [
        [
            safe(each.name) + (" (superseded)" if each.superseded else ""),
            safe(each.id),
            safe(each.place),
            "no" if not each.encrypted else "yes" if each.key_confirmed else "yes (key not confirmed)",
            safe(", ".join(name for name, problem in each.machines.items() if not problem)) or "none",
            format_size(each.used_bytes) if each.measured_ns else "-",
            format_time(each.locked_until_ns / 1e9) if each.locked_until_ns > time.time_ns() else "-",
        ]
        for each in destinations
    ]
    table(["NAME", "ID", "PLACE", "ENCRYPTED", "MACHINES", "SPACE", "LOCKED UNTIL"], rows)
    for each in destinations:
        for job in each.failed_jobs:
            click.echo(safe(f"the job {job} has failed at {each.name}; see `plasma backup job list`"))
        for machine, problem in each.machines.items():
            if problem:
                click.echo(safe(f"{machine} cannot use {each.name}: {problem}"))


@destination.command(epilog=examples("plasma backup destination rescan offsite"))
@click.argument("name")
@cloud_command
def rescan(settings: CloudSettings, name: str) -> None:
    """Rebuild the catalogue of the destination with this NAME or ID from its files. The cluster does this daily."""
    from plasmacloud.operations.api.backup_catalog_routes import ScanResult

    result = _call(settings, "POST", ScanResult, "backup-destinations", name, "rescan")
    print_result(result, settings.output, f"backups found at {name}: {result.backups}")


@destination.command(epilog=examples("plasma backup destination delete offsite"))
@click.argument("name")
@yes_option
@cloud_command
def delete(settings: CloudSettings, name: str, yes: bool) -> None:
    """Forget the destination with this NAME or ID. First remove it from every server.toml, or it will return."""
    if not yes:
        confirm(f"The cluster will no longer take or list backups at {name}, and forgets a stored key. Continue?")
    _call(settings, "DELETE", object, "backup-destinations", name)
    print_result({"name": name}, settings.output, f"deleted the destination {name}; its files stay")


def _call(settings: CloudSettings, method: str, kind: type[T], *path: str) -> T:
    from plasmacloud.cli.common.cloud.transport import COPY_S

    return settings.call(method, at(*path), kind, within_s=COPY_S, on_server=True)
