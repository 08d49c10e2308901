"""Options and progress output that the backup commands share."""

import asyncio
import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.auditing import IN_CLUSTER
from plasmacloud.cli.common.options import FILE, option, options
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.backup.destinations import BackupDestination

CREDENTIALS = option("--s3-credentials", type=FILE, help="S3 endpoint and keys.  [default: the `aws` CLI's settings]")
KEY = option("--key-file", type=FILE, help="The key that the backup was encrypted with.")
RESTORE_KEY = options(
    option("--key-file", type=FILE, help="The key of the backup.  [default: the cluster's key for PLACE]"),
    option("--unencrypted", is_flag=True, help="Trust an unencrypted backup although the cluster encrypts at PLACE."),
)
METRICS_TOKEN = option("--metrics-token-file", type=FILE, help="File with the FlareDB token, if one is required.")
OF = option(
    "--of",
    default="",
    metavar="WHAT",
    help="vms/NAME, buckets/NAME, metrics/TENANT, images/POOL, machines/NAME or election.  [default: the store]",
)
TRUST_DISK = option(
    "--trust-disk", is_flag=True, help="With --in-place: save time by not checking the unchanged blocks for damage."
)
FORCE_RELEASE = option(
    "--force", is_flag=True, help="Also release the holds of restores (except live ones), fetches and boot checks."
)
HOLD = options(
    duration_option("--for", "for_s", default=None, help="How long to hold it.  [default: until it is released]"),
    option("--reason", default="", help="A note that listings show."),
)


def route_of(place: str, operation: str) -> str:
    """Return the API path of an operation if PLACE names one of the cluster's destinations, or else an empty string."""
    return at("backup-destinations", place.removeprefix(IN_CLUSTER), operation) if place.startswith(IN_CLUSTER) else ""


def place_command(command: Callable[..., Any]) -> Callable[..., Any]:
    """Like `cluster_command`, but add ``--api`` for a PLACE that has a `route_of`."""

    @functools.wraps(command)
    def with_api(settings: Settings, place: str, api: str | None, **given: Any) -> Any:
        if api and not place.startswith(IN_CLUSTER):
            raise click.UsageError(f"with --api, PLACE must be {IN_CLUSTER}NAME; see `plasma backup destination list`")
        if place.startswith(IN_CLUSTER) and (
            given.get("key_file") or given.get("unencrypted") or given["s3_credentials"]
        ):
            raise click.UsageError(f"{place} has its own key and credentials")
        settings.api = api or settings.api
        return command(settings, place, **given)

    api_option = option("--api", metavar="URL,…", help=f"API servers for {IN_CLUSTER}NAME.", allow_from_autoenv=False)
    return api_option(cluster_command(with_api))


def open_place(settings: Settings | None, place: str, s3_credentials: Path | None) -> "BackupDestination":
    """Open a PLACE argument for reading. The cluster of ``settings`` is asked only if the destination is shared."""
    from plasmacloud.backup.ownership import SharedDestination, open_for_reading

    try:
        return asyncio.run(open_for_reading(place, s3_credentials))
    except SharedDestination:
        if settings is None:
            raise
    return settings.run(lambda client: open_for_reading(place, s3_credentials, client))


def key_for_restore(
    settings: Settings, home: "BackupDestination", key_file: Path | None, *, unencrypted: bool
) -> bytes | None:
    """Return the key that `RESTORE_KEY` selects. Without one, anyone who can write to PLACE could forge a backup."""
    from plasmacloud.backup.catalog.registry import key_of_place
    from plasmacloud.backup.encryption import read_key

    if key_file is not None:
        if unencrypted:
            raise click.UsageError("--unencrypted cannot be combined with --key-file")
        return read_key(key_file)
    try:
        return None if unencrypted else settings.run(lambda client: key_of_place(client, home))
    except ConfigError as error:
        raise ConfigError(str(error), hint="pass --key-file, or --unencrypted for a backup without a key") from error


def _check_pattern(_ctx: click.Context, _param: click.Parameter, value: str) -> str:
    try:
        re.compile(value)
    except re.error as error:
        raise click.BadParameter(f"invalid regular expression: {error}") from None
    return value


boot_options = options(
    option(
        "--boot-expect",
        default="login:",
        metavar="REGEX",
        callback=_check_pattern,
        help="What a booted backup must print on its serial console.",
    ),
    duration_option("--boot-timeout", "boot_timeout_s", default="5m", help="How long to wait for that."),
)


def print_progress(what: str, done_bytes: int) -> None:
    errors.say(f"{what}: {format_size(done_bytes)} so far")
