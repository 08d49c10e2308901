"""`plasma s3`: run the object store and manage its disks."""

import os
from pathlib import Path
from typing import Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_size
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.errors import say
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import FILE, FOLDER, option
from plasmacloud.cli.common.output import emit, print_result, printable, table
from plasmacloud.cli.common.server_options import run_service, server_options
from plasmacloud.cli.common.settings import Settings, Size, cluster_command, duration_option
from plasmacloud.cli.s3.ceph import FILE_KEY, ceph_account, not_for_ceph, on_ceph
from plasmacloud.cli.s3.store import connector
from plasmacloud.common.http_api.service_reports import ObjectsReport


@click.group(
    cls=LazyGroup,
    lazy={
        "user": Lazy("plasmacloud.cli.s3.user:user", "Manage users and their access keys."),
        "bucket": Lazy("plasmacloud.cli.s3.bucket:bucket", "Manage buckets, quotas and replication."),
        "webhook": Lazy("plasmacloud.cli.s3.webhook:webhook", "Manage the receivers of bucket notifications."),
    },
    epilog=examples(
        "plasma up --s3                          # three servers on this machine",
        'eval "$(plasma s3 user create ann)"        # for aws, boto3 and plasma backup',
        "plasma s3 bucket create photos --owner ann",
        "plasma s3 status",
    ),
)
@option(
    "--ceph",
    type=FILE,
    help="Run `user`, `bucket` or `status` against the Ceph gateway whose endpoint and admin key are in this file.",
)
@click.pass_context
def s3(context: click.Context, ceph: Path | None) -> None:
    """LightningStor: S3-compatible object storage, replicated to three machines."""
    context.meta[FILE_KEY] = ceph
    if context.invoked_subcommand not in ("user", "bucket", "status"):
        not_for_ceph(f"`{context.invoked_subcommand}`", "Ceph's own commands")


@s3.command(
    epilog=examples(
        "plasma s3 serve --data-dir objects --copies 1      # a single server, for testing",
        "plasma s3 serve --data-dir /mnt/a --data-dir /mnt/b --insecure \\",
        "    --listen 10.0.0.1:9000 --listen-peer 10.0.0.1:9001",
    )
)
@option("--data-dir", "directories", type=FOLDER, multiple=True, required=True, help="Data directory, one per disk.")
@server_options(9000)
@option("--copies", type=click.IntRange(1, 5), default=3, help="Copies per object; same on all servers.")
@option("--region", help="S3 region name.  [default: MINIO_REGION, or us-east-1]")
@option("--domain", "domains", multiple=True, help="Serve buckets at BUCKET.DOMAIN.  [default: MINIO_DOMAIN]")
@duration_option("--heal-after", "heal_after_s", default="10m", help="Rebuild a disk that is offline so long.")
@option(
    "--heal-rate",
    "heal_bytes_per_s",
    type=Size(),
    default="50MiB",
    help="Per-second limit on the data that healing copies, and that scrubbing reads from each disk.",
)
@duration_option("--trash-for", "trash_s", default="15m", help="Keep deleted data so long for reads in progress.")
@duration_option("--quarantine-for", "quarantine_s", default="7d", help="Keep data that belongs to no object so long.")
@duration_option(
    "--abort-uploads-after",
    "abandoned_s",
    default="7d",
    help="Abort a multipart upload that has received no part for so long, unless a lifecycle rule covers it.",
)
@option(
    "--metadata-endpoints",
    default="",
    metavar="HOST:PORT,...",
    help="Keep object metadata in this separate ChainFire or etcd. All servers and commands follow.",
)
@option(
    "--store-share",
    type=click.IntRange(1, 95),
    metavar="PERCENT",
    help="Part of the store's quota that object metadata may take.  [default: 40, or 90 in a separate store]",
)
@option(
    "--encryption-key-file",
    type=FILE,
    help="Master keys for SSE-S3, one per line in base64; the first encrypts.  [default: MINIO_KMS_SECRET_KEY]",
)
@option(
    "--trusted-proxy",
    "proxies",
    multiple=True,
    metavar="NETWORK",
    help="Take the client's address and scheme from the X-Forwarded headers of proxies at this address or network.",
)
@option("--log-objects", is_flag=True, help="Log every request.")
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    listen: str,
    listen_peer: str,
    certificate: Path | None,
    private_key: Path | None,
    insecure: bool,
    region: str | None,
    domains: tuple[str, ...],
    metadata_endpoints: str,
    store_share: int | None,
    encryption_key_file: Path | None,
    proxies: tuple[str, ...],
    log_level: str,
    log_format: str,
    **given: Any,
) -> None:
    """Run an S3 server for this machine's disks in the foreground. The log goes to stderr.

    Run one on each machine. The servers discover each other through the store, and each serves all objects.
    PLASMA_S3_ROOT_USER and PLASMA_S3_ROOT_PASSWORD (or MINIO_ROOT_USER and MINIO_ROOT_PASSWORD) define an access key
    with full permissions.
    """
    from plasmacloud.base import compiled

    compiled.use_compiled(os.environ.get(compiled.VARIABLE))  # for its client of the store

    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.common.http_api.peer_access import make_peer_access
    from plasmacloud.lightningstor import server
    from plasmacloud.lightningstor.api.proxies import TrustedProxies
    from plasmacloud.lightningstor.leader import LeaderConfig
    from plasmacloud.operations.migrations.runner import with_migrations

    configure_logging(log_level, log_format)
    if not given["heal_bytes_per_s"]:
        raise click.BadParameter("must be greater than zero", param_hint="--heal-rate")
    own = settings.tls  # In a closed cluster, a machine shows its certificate to read /metrics.
    machines_ca = (
        own.authority if own and certificate and (own.certificate == certificate or own.roster.closed) else None
    )
    config = server.S3Config(
        access=make_access(
            listen=listen,
            tls_cert=certificate,
            tls_key=private_key,
            client_ca=machines_ca,
            insecure=insecure,
            identified=True,
        ),
        peer=make_peer_access(listen_peer, settings.tls, insecure=insecure),
        root=server.root_from_environment(),
        region=region or os.environ.get("MINIO_REGION") or os.environ.get("MINIO_REGION_NAME") or "us-east-1",
        domains=tuple(each.lower() for each in domains or os.environ.get("MINIO_DOMAIN", "").split(",") if each),
        jobs=LeaderConfig(*map(given.pop, LeaderConfig._fields)),
        keys=server.read_master_keys(encryption_key_file),
        proxies=TrustedProxies(proxies),
        metadata_endpoints=tuple(each.strip() for each in metadata_endpoints.split(",") if each.strip()),
        store_share=store_share and store_share / 100,
        **given,
    )
    connect = connector(settings, service=True)
    run_service(settings, "s3", lambda client: with_migrations(client, server.serve(client, config, connect)))


@s3.command(epilog=examples("plasma s3 status", "plasma s3 status -o json"))
@cloud_command
def status(settings: CloudSettings) -> None:
    """Show disks and healing progress. Exit code 0 only if the loss of any one machine is tolerated."""
    if (ceph := ceph_account()) is None:
        _show(settings.output, settings.call("GET", "/v1/s3/status", ObjectsReport))
        return
    sizes = [each.size_bytes for each in on_ceph(ceph, lambda gateway: gateway.buckets())]
    text = f"{ceph.endpoint} has {format_size(sum(sizes))} in {len(sizes)} buckets; run `ceph status` for its disks"
    print_result({"endpoint": ceph.endpoint, "buckets": len(sizes), "size_bytes": sum(sizes)}, settings.output, text)


@s3.command(epilog=examples("plasma s3 heal", "plasma s3 heal --scrub --within 48h"))
@option("--scrub", is_flag=True, help="First read all stored data and verify its checksums.")
@option(
    "--accept-orphans",
    is_flag=True,
    help="Resume garbage collection: the data that belongs to no object is deleted after its quarantine.",
)
@duration_option("--within", "within_s", default="24h", help="How long to follow the progress.")
@cloud_command
def heal(settings: CloudSettings, **given: Any) -> None:
    """Check and heal all objects now. Servers also heal automatically, and continue after Ctrl-C."""
    _show(settings.output, settings.follow("/v1/s3/heal", given))


@s3.command(epilog=examples("plasma s3 rebuild", "plasma s3 rebuild --force      # two machines are lost permanently"))
@option("--force", is_flag=True, help="Proceed although offline disks may hold newer changes.")
@duration_option("--within", "within_s", default="24h", help="How long to follow the progress.")
@cloud_command
def rebuild(settings: CloudSettings, **given: Any) -> None:
    """Rebuild the metadata from the disks, after the store was lost or restored from a backup.

    Start the S3 servers first. Buckets, access keys and all object versions come back as they were last acknowledged,
    and deleted ones stay deleted. Writes are refused meanwhile. The servers continue after Ctrl-C.
    """
    import msgspec

    from plasmacloud.lightningstor.records import Rebuild

    report = msgspec.convert(settings.follow("/v1/s3/rebuild", given), Rebuild)
    text = f"{report.versions} object versions in {report.buckets} buckets; {report.changed} records corrected"
    if report.aborted:
        text += f"\n{report.aborted} incomplete multipart uploads were aborted"
    print_result(report, settings.output, text)
    if report.skipped:
        say(f"{report.skipped} versions could not be restored; the log of the leading server names them")
        raise click.exceptions.Exit(ExitCode.FAILED)


@s3.command(epilog=examples("plasma s3 lost -o json"))
@cloud_command
def lost(settings: CloudSettings) -> None:
    """List up to 100 objects with no readable copy. An offline disk may still hold them."""
    rows = settings.call("GET", "/v1/s3/lost-objects", list[list[str]], within_s=3600.0)
    if settings.output == "table":
        table(["BUCKET", "KEY", "VERSION"], [[printable(cell.encode()) for cell in row] for row in rows])
    else:
        emit([{"bucket": bucket, "key": key, "version": version} for bucket, key, version in rows], settings.output)


@s3.command(epilog=examples("plasma s3 remove n4", "plasma s3 remove 5be1c07a92d4 --undo"))
@click.argument("name", metavar="DISK|MACHINE")
@option("--undo", is_flag=True, help="Cancel the removal.")
@cloud_command
def remove(settings: CloudSettings, name: str, *, undo: bool) -> None:
    """Drain all objects from a disk or machine, whether online or not.

    It can be taken out once `plasma s3 status` no longer lists it. To add a disk, pass it to `plasma s3 serve`.
    """
    for disk in settings.call("POST", "/v1/s3/drain", list[dict[str, str]], {"name": name, "undo": undo}):
        click.echo(f"{disk['path']} of {disk['server']} {'stays in service' if undo else 'is being drained'}")


def _show(output: str, report: ObjectsReport) -> None:
    if output == "table":
        click.echo("\n".join(report["summary"]))
        table(["DISK", "MACHINE", "PATH", "STATE", "SIZE", "FREE"], report["rows"])
        for line in report["replication"]:
            click.echo(printable(line.encode()))
    else:
        emit(report["status"], output)
    if not report["status"]["safe"]:
        raise click.exceptions.Exit(ExitCode.FAILED)
