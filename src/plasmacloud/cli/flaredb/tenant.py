"""`plasma flaredb tenant`: manage tenants and their retention, limits, rollups, rules and forwarding."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import decode_text, read_text_file
from plasmacloud.base.units import parse_duration
from plasmacloud.cli.common import confirmation
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import EXISTING_FILE, option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.common.http_api.service_reports import MetricsReport
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(
    cls=LazyGroup,
    lazy={
        "replication": Lazy(
            "plasmacloud.cli.flaredb.sites:replication", "Show a tenant's role, forwarding lag and refused samples."
        ),
        "compare": Lazy("plasmacloud.cli.flaredb.sites:compare", "Compare a tenant with its destination."),
        "promote": Lazy("plasmacloud.cli.flaredb.sites:promote", "Make this site the primary of a tenant."),
        "switchover": Lazy("plasmacloud.cli.flaredb.sites:switchover", "Hand a tenant back to the other site."),
    },
    epilog=examples("plasma flaredb tenant set default --retention 90d", "plasma flaredb tenant list"),
)
def tenant() -> None:
    """Manage tenants: retention, limits and rules.

    A request selects its tenant with the X-Scope-OrgID header. Without the header, it uses the tenant `default`.
    """


@tenant.command(epilog=examples("plasma flaredb tenant create shop"))
@click.argument("name")
@option(
    "--duplicates",
    type=click.Choice(["last", "largest"]),
    default="last",
    help="Which of two samples for one series and timestamp wins.",
)
@cloud_command
def create(settings: CloudSettings, name: str, duplicates: str) -> None:
    """Create a tenant with the same replica count as the tenant `default`."""
    settings.call("POST", "/v1/flaredb/tenants", object, {"name": name, "last_wins": duplicates == "last"})
    click.echo(f"created tenant {name}; select it with the header X-Scope-OrgID: {name}")


@tenant.command(
    "set",
    epilog=examples(
        "plasma flaredb tenant set shop --retention 30d --max-series 100000",
        "plasma flaredb tenant set shop --rollup 1h:shop-hourly",
    ),
)
@click.argument("name")
@option("--retention", metavar="TIME", help="Delete older samples, including existing ones; or 'forever'.")
@option(
    "--max-series",
    type=click.IntRange(1, 10**9),
    help="Reject new series while this many have had samples in the last hour.",
)
@option("--regions", "region_count", type=click.IntRange(1, 32), help="Split or merge regions to reach this number.")
@option(
    "--rollup",
    "rollups",
    multiple=True,
    metavar="TIME:TENANT",
    help="Also summarize each interval in TENANT, for queries after the retention; 'none' removes all rollups.",
)
@option("--remove-rollup", "removed_rollups", multiple=True, metavar="TENANT", help="End the rollup into TENANT.")
@option(
    "--duplicates",
    type=click.Choice(["last"]),
    help="From now on, let the last write for a series and timestamp win. This cannot be undone.",
)
@option(
    "--replica-label",
    "replica_labels",
    multiple=True,
    metavar="NAME",
    help="Also merge series that differ only in this label, as from an HA pair of Prometheus; 'none' removes all.",
)
@option("--dry-run", is_flag=True, help="Check the settings and show what they would delete; change nothing.")
@option("--yes", is_flag=True, help="Confirm that a shorter retention deletes samples.")
@option("--token-file", type=EXISTING_FILE, help="File with the bearer token for counting those samples.")
@cloud_command
def set_tenant(
    settings: CloudSettings,
    name: str,
    retention: str | None,
    rollups: tuple[str, ...],
    removed_rollups: tuple[str, ...],
    duplicates: str | None,
    replica_labels: tuple[str, ...],
    *,
    dry_run: bool,
    yes: bool,
    token_file: Path | None,
    **given: Any,
) -> None:
    """Change the given settings of a tenant, without downtime."""
    from plasmacloud.operations.api.follower import Follower

    changes = {field: value for field, value in given.items() if value is not None}
    if retention is not None:  # "12m" is not a year
        changes["retention_ms"] = 0 if retention == "forever" else _between(retention, "--retention", "1d", "36500d")
    pairs = [each.partition(":") for each in rollups if each != "none"]
    added = {
        "rollups": [{"every_ms": _between(every, "--rollup", "1m", "1d"), "into": into} for every, _, into in pairs],
        "replica_labels": [each for each in replica_labels if each != "none"],
    }
    changes |= {field: [] for field, items in zip(added, (rollups, replica_labels), strict=True) if "none" in items}
    changes |= {"add": added} if any(added.values()) else {}
    changes |= {"remove": {"rollups": removed_rollups}} if removed_rollups else {}
    changes |= {"last_wins": True} if duplicates else {}
    if not changes:
        raise click.UsageError("specify at least one setting to change")

    def send(is_confirmed: bool) -> Any:
        follower = token_file and Follower(token_file=token_file)
        body, query = changes | {"dry_run": dry_run}, {"yes": is_confirmed}
        return settings.call("PATCH", at("flaredb", "tenants", name), object, body, query=query, follower=follower)

    if dry_run:
        click.echo(f"would update tenant {name} and delete {send(False)['deleted'] or 'no samples'}")
        return
    confirmation.send_confirmed(send, yes=yes)
    click.echo(f"updated tenant {name}")


@tenant.command("list", epilog=examples("plasma flaredb tenant list"))
@cloud_command
def list_tenants(settings: CloudSettings) -> None:
    """Show all tenants, with the number of series that have had samples in the last hour."""
    import msgspec

    from plasmacloud.flaredb.records import Tenant

    report = settings.call("GET", "/v1/flaredb/status", MetricsReport)
    if settings.output != "table":
        emit(report["status"]["tenants"], settings.output)
        return
    rows = [
        [
            each.name,
            f"{report['active_series'][each.name]} of {each.max_series}",
            f"{each.retention_ms / 86_400_000:g}d" if each.retention_ms else "forever",
            " ".join(f"{rollup.every_ms / 60_000:g}m:{rollup.into}" for rollup in each.rollups),
            each.forward,
            "last" if each.last_wins else "largest",
        ]
        for each in msgspec.json.decode(msgspec.json.encode(report["status"]["tenants"]), type=list[Tenant])
    ]
    table(["TENANT", "SERIES", "RETENTION", "ROLLUPS", "FORWARDED TO", "DUPLICATES"], rows)


@tenant.command(epilog=examples("plasma flaredb tenant rules default rules.yml"))
@click.argument("name")
@click.argument("file", type=EXISTING_FILE)
@cloud_command
def rules(settings: CloudSettings, name: str, file: Path) -> None:
    """Replace a tenant's recording and alerting rules with those in a Prometheus rule file.

    The file is checked first, as by `promtool check rules`. A file that contains `groups: []` removes all rules.
    """
    if not (text := read_text_file(file, "the rules")).strip():
        raise ConfigError(f"{file} is empty", hint="to remove all rules, use a file that contains: groups: []")
    stored = settings.call("PUT", at("flaredb", "tenants", name, "rules"), dict[str, int], {"text": text})
    click.echo(f"tenant {name} has {stored['rules']} rules")


@tenant.command(
    epilog=examples(
        "plasma flaredb tenant replicate default https://site2:7400/api/v1/write --token-file token --ca site2.crt",
        "plasma flaredb tenant replicate default --stop",
    )
)
@click.argument("name")
@click.argument("url", required=False)
@option("--as", "there", metavar="TENANT", help="Tenant name at the destination.  [default: the same name]")
@option("--token-file", type=EXISTING_FILE, help="File with a token or USER:PASSWORD for the destination.")
@option("--ca", type=EXISTING_FILE, help="CA certificate for verifying the destination.")
@option("--stop", is_flag=True, help="Stop forwarding.")
@cluster_command
def replicate(
    settings: Settings,
    name: str,
    url: str | None,
    *,
    there: str | None,
    token_file: Path | None,
    ca: Path | None,
    stop: bool,
) -> None:
    """Forward a tenant's existing and new samples to a Prometheus remote write endpoint.

    Forwarding is asynchronous and never delays local writes. The history is sent first, in time order. Repeating the
    command sends all samples again.
    """
    from base64 import b64encode

    import msgspec

    from plasmacloud.common.http_api.http_client import client_tls, parse_url
    from plasmacloud.flaredb.operations import update_tenant
    from plasmacloud.flaredb.records import REMOTES, RemoteAccount

    if stop == (url is not None):
        raise click.UsageError("specify either a URL or --stop")
    if url is not None and ("://" not in url or parse_url(url).target == "/" or "@" in url):
        raise ConfigError("the URL must look like https://HOST:PORT/api/v1/write; put any password in --token-file")
    client_tls(ca=ca)
    token, authority = (decode_text(each.read_bytes()).strip() if each else "" for each in (token_file, ca))
    authorization = f"Basic {b64encode(token.encode()).decode()}" if ":" in token else token and f"Bearer {token}"

    async def work(client: "Client") -> None:
        await update_tenant(client, name, lambda old: msgspec.structs.replace(old, forward=url or ""))
        account = msgspec.json.encode(RemoteAccount(url or "", there or name, authorization, authority))
        await (client.delete(REMOTES + name) if stop else client.put(REMOTES + name, account))

    settings.run(work)
    click.echo(
        f"stopped forwarding {name}"
        if stop
        else f"forwarding {name} to {url}; for the lag, run: plasma flaredb tenant replication {name}"
    )


@tenant.command(epilog=examples("plasma flaredb tenant delete shop"))
@click.argument("name")
@click.confirmation_option(
    prompt="All samples of the tenant will be deleted. Continue?", help="Do not ask for confirmation."
)
@cloud_command
def delete(settings: CloudSettings, name: str) -> None:
    """Delete a tenant and all its samples. The tenant `default` is recreated immediately, empty."""
    settings.call("DELETE", at("flaredb", "tenants", name), object)
    click.echo(f"deleted tenant {name}")


def _between(text: str, flag: str, least: str, most: str) -> int:
    if not parse_duration(least) <= (seconds := parse_duration(text)) <= parse_duration(most):
        raise click.UsageError(f"{flag} must be a duration from {least} to {most}")
    return round(seconds * 1000)
