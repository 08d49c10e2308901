"""`plasma flaredb`: run and manage FlareDB stores."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.extras import need_flaredb
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.log_options import log_options
from plasmacloud.cli.common.options import EXISTING_FOLDER, FILE, FOLDER, option
from plasmacloud.cli.common.output import emit, printable, table
from plasmacloud.cli.common.server_options import run_service, server_options
from plasmacloud.cli.common.settings import Settings, cluster_command, duration_option
from plasmacloud.common.http_api.service_reports import MetricsReport
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.flaredb.server import Monitoring


@click.group(
    cls=LazyGroup,
    lazy={
        "tenant": Lazy("plasmacloud.cli.flaredb.tenant:tenant", "Manage tenants: retention, limits and rules."),
        "query": Lazy("plasmacloud.cli.flaredb.samples:query", "Run a PromQL query."),
        "sql": Lazy("plasmacloud.cli.flaredb.samples:sql", "Run an SQL query."),
        "import": Lazy("plasmacloud.cli.flaredb.samples:import_samples", "Import samples from a file."),
        "export": Lazy("plasmacloud.cli.flaredb.samples:export", "Export samples to a Parquet file."),
        "delete": Lazy("plasmacloud.cli.flaredb.samples:delete", "Delete samples permanently."),
    },
    epilog=examples(
        "plasma up --flaredb          # three stores on this machine",
        "plasma flaredb query up",
        "plasma flaredb status",
    ),
)
def flaredb() -> None:
    """FlareDB: a Prometheus-compatible metrics database that replicates each sample to three machines."""


@flaredb.command(
    epilog=examples(
        "plasma flaredb serve --data-dir metrics --copies 1      # single store, for testing",
        "plasma flaredb serve --data-dir /var/lib/flaredb --insecure \\",
        "    --listen 10.0.0.1:7400 --listen-peer 10.0.0.1:7401",
    )
)
@option("--data-dir", type=FOLDER, required=True, help="Directory for this store's replicas.")
@server_options(7400)
@option("--token-file", type=FILE, help="File with a bearer token that grants full access.")
@option("--client-ca", type=FILE, help="Grant full access to client certificates signed by this CA.")
@option("--iam", is_flag=True, help="Authorize IAM users by their role in the project named like the tenant.")
@option(
    "--copies", type=click.IntRange(1, 3), default=3, help="Replica count; only the first store of a cluster sets it."
)
@duration_option(
    "--rebuild-after",
    "rebuild_after_s",
    default="5m",
    help="Rebuild a store's replicas elsewhere after it has been down this long.",
)
@duration_option(
    "--seal-every", "seal_every_s", default="30m", help="Write recent samples to compressed blocks at least this often."
)
@option(
    "--alert-url",
    "alert_urls",
    multiple=True,
    metavar="URL",
    help="Send alerts to this Alertmanager (/api/v2/alerts) or webhook.",
)
@option("--no-monitoring", is_flag=True, help="Do not scrape the platform itself or evaluate its alert rules.")
@log_options
@cluster_command
def serve(
    settings: Settings,
    *,
    listen: str,
    listen_peer: str,
    certificate: Path | None,
    private_key: Path | None,
    token_file: Path | None,
    client_ca: Path | None,
    insecure: bool,
    alert_urls: tuple[str, ...],
    no_monitoring: bool,
    log_level: str,
    log_format: str,
    **given: Any,
) -> None:
    """Run a FlareDB store in the foreground. The log goes to stderr.

    Run one store on each machine. The stores discover each other through ChainFire, and any of them can serve any
    request. The first start of a release on a machine compiles its kernels, which takes about 15 seconds.

    A store refuses to start if its data directory has become empty, because the disk is probably not mounted. If the
    disk was replaced, run `plasma drive replaced DIR`; the store's replicas are then rebuilt at once.
    """
    from plasmacloud.base.logging import configure_logging
    from plasmacloud.common.http_api.access import make_access
    from plasmacloud.common.http_api.http_client import parse_url
    from plasmacloud.common.http_api.peer_access import make_peer_access

    configure_logging(log_level, log_format)
    access = make_access(
        listen=listen,
        token_file=token_file,
        tls_cert=certificate,
        tls_key=private_key,
        client_ca=client_ca,
        insecure=insecure,
        identified=given["iam"],
    )
    peer = make_peer_access(listen_peer, settings.tls, insecure=insecure)
    urls = tuple(parse_url(each, what="--alert-url") for each in alert_urls)
    need_flaredb()
    from plasmacloud.flaredb import server

    monitoring = None if no_monitoring else _monitoring(settings)
    config = server.FlareConfig(access=access, peer=peer, alert_urls=urls, monitoring=monitoring, **given)
    run_service(settings, "flaredb", lambda client: server.serve(client, config))


def _monitoring(settings: Settings) -> "Monitoring":
    import json

    from plasmacloud.base.tls import ClientTls
    from plasmacloud.cluster.members import list_machines
    from plasmacloud.cluster.monitoring import rules
    from plasmacloud.flaredb.server import Monitoring

    async def discover(client: "Client") -> dict[str, str]:
        return {each.name: "" if each.status is None else each.status.url for each in await list_machines(client)}

    async def usage(client: "Client") -> bytes:
        from plasmacloud.vmc.model.records import HOSTS, SERVERS

        if not any([(await client.get(prefix, prefix=True, count_only=True)).count for prefix in (HOSTS, SERVERS)]):
            return b""  # Without VMs, their modules are not even loaded.
        from plasmacloud.vmc.api.usage import usage_metrics

        return await usage_metrics(client, settings.tls)

    tls = None if settings.tls is None else ClientTls(settings.tls, protocols=("http/1.1",))
    return Monitoring(discover=discover, rules=json.dumps(rules()), tls=tls, usage=usage)


@flaredb.command(epilog=examples("plasma flaredb status", "plasma flaredb status -o json"))
@cloud_command
def status(settings: CloudSettings) -> None:
    """Show the regions and their stores. A star marks each region's leader.

    The exit code is 0 only if FlareDB can survive the loss of any one machine, no rule is failing or late, and
    forwarding has no problem.
    """
    report = settings.call("GET", "/v1/flaredb/status", MetricsReport)
    health = report["status"]
    if settings.output == "table":
        click.echo(health["sentence"] + ("; but there are other problems:" if health["problems"] else ""))
        for problem in health["problems"]:
            click.echo(f"  {printable(problem.encode())}")
        table(["TENANT", "REGION", "STORES", "SERIES", "SEALED", "STATE"], report["rows"])
    else:
        emit(health, settings.output)
    if not health["safe"] or health["problems"]:
        raise click.exceptions.Exit(ExitCode.FAILED)


@flaredb.command(epilog=examples("plasma flaredb drain n4", "plasma flaredb drain n4 --undo"))
@click.argument("name")
@option("--undo", is_flag=True, help="Allow the store to hold regions again.")
@cloud_command
def drain(settings: CloudSettings, name: str, *, undo: bool) -> None:
    """Move all regions off a store without downtime.

    The store is empty when `plasma flaredb status` no longer lists it.
    """
    settings.call("POST", "/v1/flaredb/drain", object, {"name": name, "undo": undo})
    click.echo(f"{name} can hold regions again" if undo else f"{name} is being drained")


@flaredb.command(epilog=examples("plasma flaredb salvage /var/lib/plasma/metrics saved.parquet"))
@click.argument("data_dir", type=EXISTING_FOLDER)
@click.argument("file", type=FILE)
@option("--tenant", default="default", help="Tenant whose samples to export.")
@option(
    "--unclaimed",
    is_flag=True,
    help="Export the replicas that no tenant refers to, as from a cluster without a backup.",
)
@cluster_command
def salvage(settings: Settings, data_dir: Path, file: Path, tenant: str, *, unclaimed: bool) -> None:
    """Export the samples of a stopped store after its regions have permanently lost quorum.

    Run this on every surviving store. Then delete the tenant, create it again on three stores, and import the files.
    --unclaimed writes the samples of all tenants into one file, unless you give --tenant.
    """
    need_flaredb()
    from plasmacloud.cli.common.named_file import private_file
    from plasmacloud.flaredb.errors import NoSuchTenant
    from plasmacloud.flaredb.operations import read_map
    from plasmacloud.flaredb.salvage import salvage as read_store
    from plasmacloud.flaredb.sample_files import export_file

    is_named = click.get_current_context().get_parameter_source("tenant") is not ParameterSource.DEFAULT

    async def work(client: "Client") -> int:
        now = await read_map(client)
        if not unclaimed and tenant not in now.tenants:
            raise NoSuchTenant(tenant)

        def choose(present: list[int]) -> list[int]:
            if unclaimed:
                return [member for member in present if member not in now.members() | now.retired]
            regions = now.tenants[tenant].regions
            return [member for each in regions for member in (*each.members, *each.leaving) if member in present]

        what = "unclaimed replica" + f" of tenant {tenant}" * is_named if unclaimed else f"region of tenant {tenant}"
        async with recording_in_cloud(client, "salvage", "unclaimed" if unclaimed else tenant, "tenant") as task:
            with private_file(file) as output:
                count = await export_file(
                    read_store(data_dir, choose, what, tenant if unclaimed and is_named else None), output
                )
            task.result = f"exported {count} samples"
        return count

    click.echo(f"{file}: {settings.run(work)} samples", err=True)
