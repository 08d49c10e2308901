"""`plasma s3 bucket`: bucket settings outside the S3 API: owners, quotas and replication."""

from pathlib import Path
from typing import Any, cast

import click

from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, Size, cluster_command
from plasmacloud.cli.s3.ceph import ceph_account, not_for_ceph, on_ceph
from plasmacloud.cli.s3.store import on_metadata
from plasmacloud.common.http_api.service_reports import BucketRow
from plasmacloud.identity.api_paths import at

_SITES = "plasmacloud.cli.s3.sites"
_OWNER = "User who owns the bucket, for the `own` policy."
_PROJECT = "IAM project whose roles apply to the bucket."
_QUOTA = "Limit on the size of all versions and multipart parts, and separately of their metadata; 0B means none."
_OBJECTS = "Limit on the number of object versions; 0 means none."


@click.group(
    cls=LazyGroup,
    lazy={
        "replication": Lazy(f"{_SITES}:replication", "Show the role, lag and refused objects of replicated buckets."),
        "compare": Lazy(f"{_SITES}:compare", "Compare a bucket with its replication destination."),
        "promote": Lazy(f"{_SITES}:promote", "Let this site take over buckets from the site that replicates to it."),
        "demote": Lazy(f"{_SITES}:demote", "Make buckets standbys, which only replication can change."),
        "switchover": Lazy(f"{_SITES}:switchover", "Hand promoted buckets back to the first site."),
    },
    epilog=examples("plasma s3 bucket create photos --owner ann", "plasma s3 bucket list"),
)
def bucket() -> None:
    """Manage buckets, quotas and replication. For everything else, use any S3 client."""


@bucket.command(epilog=examples("plasma s3 bucket create backups --owner restic --quota 2TiB --versioning"))
@click.argument("name")
@option("--owner", default="root", help=_OWNER)
@option("--project", default="default", help=_PROJECT)
@click.option("--quota", "quota_bytes", type=Size(), default="0B", help=_QUOTA)
@option("--max-objects", "quota_objects", type=click.IntRange(0, 2**62), default=0, metavar="N", help=_OBJECTS)
@option("--versioning", is_flag=True, help="Keep old versions of overwritten and deleted objects.")
@cloud_command
def create(settings: CloudSettings, name: str, *, versioning: bool, **given: Any) -> None:
    """Create a bucket."""
    _check(given)
    owner, quota_bytes = given["owner"], given["quota_bytes"]
    if ceph := ceph_account():
        on_ceph(ceph, lambda it: it.create_bucket(name, owner=owner, quota_bytes=quota_bytes, versioning=versioning))
    else:
        settings.call("POST", "/v1/s3/buckets", object, {"name": name, "versioning": versioning, **given})
    click.echo(f"s3://{name} belongs to {owner}")


@bucket.command("list", epilog=examples("plasma s3 bucket list"))
@cloud_command
def list_buckets(settings: CloudSettings) -> None:
    """List buckets with their usage and replication backlog."""
    if ceph := ceph_account():
        lacking = {"project": "", "quota_objects": 0, "second_site": None, "behind": None}
        found = [
            cast("BucketRow", each._asdict() | lacking) for each in on_ceph(ceph, lambda gateway: gateway.buckets())
        ]
    else:
        found = settings.call("GET", "/v1/s3/buckets", list[BucketRow])
    if settings.output != "table":
        emit(found, settings.output)
        return
    rows = [
        [
            *(row["name"], row["owner"], row["project"]),
            str(row["versions"]) + (f" of {row['quota_objects']}" if row["quota_objects"] else ""),
            format_size(row["size_bytes"]) + (f" of {format_size(row['quota_bytes'])}" if row["quota_bytes"] else ""),
            f"{row['second_site']}, {row['behind']} behind" if row["second_site"] else "",
        ]
        for row in found
    ]
    table(["BUCKET", "OWNER", "PROJECT", "VERSIONS", "SIZE", "SECOND SITE"], rows)


@bucket.command("set", epilog=examples("plasma s3 bucket set photos --quota 500GiB"))
@click.argument("name")
@option("--owner", help=_OWNER)
@option("--project", help=_PROJECT)
@option("--quota", "quota_bytes", type=Size(), help=_QUOTA)
@option("--max-objects", "quota_objects", type=click.IntRange(0, 2**62), metavar="N", help=_OBJECTS)
@cloud_command
def set_bucket(settings: CloudSettings, name: str, **given: Any) -> None:
    """Change a bucket's owner, project or quota."""
    changes = {field: value for field, value in given.items() if value is not None}
    if not changes:
        raise click.UsageError("nothing to change: pass --owner, --project, --quota or --max-objects")
    _check(changes)
    if ceph := ceph_account():
        on_ceph(ceph, lambda it: it.change_bucket(name, owner=given["owner"], quota_bytes=given["quota_bytes"]))
    else:
        settings.call("PATCH", at("s3", "buckets", name), object, changes, repeatable=True)
    click.echo(f"s3://{name} updated")


@bucket.command(epilog=examples("plasma s3 bucket delete photos"))
@click.argument("name")
@cloud_command
def delete(settings: CloudSettings, name: str) -> None:
    """Delete an empty bucket."""
    if ceph := ceph_account():
        on_ceph(ceph, lambda gateway: gateway.delete_bucket(name))
    else:
        settings.call("DELETE", at("s3", "buckets", name), object)
    click.echo(f"s3://{name} deleted")


@bucket.command(
    epilog=examples(
        "plasma s3 bucket replicate photos s3://offsite/photos --s3-credentials offsite.ini",
        "plasma s3 bucket replicate photos --stop",
    )
)
@click.argument("name")
@click.argument("target", required=False, metavar="[s3://BUCKET/PREFIX]")
@option("--s3-credentials", type=FILE, help="Endpoint and keys of the target.  [default: as `aws` finds them]")
@option("--deletes", is_flag=True, help="Also replicate deletions to a target that is not a standby.")
@option("--stop", is_flag=True, help="Stop replicating the bucket. A standby becomes writable.")
@cluster_command
def replicate(
    settings: Settings, name: str, target: str | None, *, s3_credentials: Path | None, deletes: bool, stop: bool
) -> None:
    """Replicate a bucket asynchronously to any other S3 service."""
    from plasmacloud.common.s3_protocol.accounts import find_account, parse_path
    from plasmacloud.lightningstor.metadata.catalog import Catalog
    from plasmacloud.lightningstor.records import OPERATOR, RemoteBucket, SiteRole
    from plasmacloud.lightningstor.sites.administration import start_replication, stop_replication

    not_for_ceph("`replicate`", "Ceph's multisite zones")
    if stop == (target is not None):
        raise click.UsageError("pass either a target bucket or --stop")

    if target is None:
        on_metadata(settings, lambda client: stop_replication(Catalog(client, OPERATOR), name))
        click.echo(f"s3://{name} is no longer replicated")
        return
    path = parse_path(target)
    remote = RemoteBucket(find_account(s3_credentials), *path, deletes)
    peer = on_metadata(settings, lambda client: start_replication(Catalog(client, OPERATOR), name, remote))
    click.echo(f"s3://{name} is replicated to {target}")
    if peer is not None and peer.site.role is SiteRole.PROMOTED:
        say("the destination is promoted; run `plasma s3 bucket switchover` there before clients write to this site")


def _check(given: dict[str, Any]) -> None:
    from plasmacloud.identity.records import check_name

    if given.get("quota_objects"):
        not_for_ceph("--max-objects", "radosgw-admin quota set")
    if given.get("project", "default") != "default":
        not_for_ceph("--project", "--owner")
    for field in given.keys() & {"owner", "project"}:
        check_name(given[field], "user" if field == "owner" else field)
