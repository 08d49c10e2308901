"""`plasma flaredb tenant`: whose metrics are kept for how long, and what is made of them."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.extras import need_flaredb
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.base.units import parse_duration
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.group(
    cls=LazyGroup, epilog=examples("plasma flaredb tenant set default --retention 90d", "plasma flaredb tenant list")
)
def tenant() -> None:
    """A request is for the tenant that its header X-Scope-OrgID names, or for `default`."""


@tenant.command(epilog=examples("plasma flaredb tenant create shop"))
@click.argument("name")
@cluster_command
def create(settings: Settings, name: str) -> None:
    """Make a tenant, with as many copies as `default` has."""
    from plasmacloud.flaredb.operations import create_tenant, read_map
    from plasmacloud.flaredb.records import DEFAULT_TENANT, Tenant

    async def work(client: "Client") -> bool:
        copies = (await read_map(client)).tenants.get(DEFAULT_TENANT, Tenant(name="")).copies
        return await create_tenant(client, Tenant(name=name, copies=copies))

    if not settings.run(work):
        raise ConfigError(f"there is a tenant {name} already")
    click.echo(f"{name}: send the header X-Scope-OrgID: {name}")


@tenant.command(
    "set",
    epilog=examples(
        "plasma flaredb tenant set shop --retention 30d --max-series 100000",
        "plasma flaredb tenant set shop --rollup 1h:shop-hourly",
    ),
)
@click.argument("name")
@click.option("--retention", metavar="TIME", help="Older samples are deleted, also those that are there; or: forever.")
@click.option("--max-series", type=click.IntRange(1, 10**9), help="New series beyond so many are refused.")
@click.option("--regions", "region_count", type=click.IntRange(1, 32), help="Split or merge until there are so many.")
@click.option(
    "--rollup",
    "rollups",
    multiple=True,
    metavar="TIME:TENANT",
    help="Min, max, sum, count and last of each such interval go there; or: none.",
)
@cluster_command
def set_tenant(settings: Settings, name: str, retention: str | None, rollups: tuple[str, ...], **given: Any) -> None:
    """Change a tenant, under load."""
    from msgspec.structs import replace

    from plasmacloud.flaredb.operations import update_tenant
    from plasmacloud.flaredb.records import Rollup

    changes = {field: value for field, value in given.items() if value is not None}
    if retention is not None:  # "12m" is not a year
        changes["retention_ms"] = 0 if retention == "forever" else _between(retention, "--retention", "1d", "36500d")
    if rollups:
        pairs = [each.partition(":") for each in rollups if each != "none"]
        changes["rollups"] = tuple(Rollup(_between(every, "--rollup", "1m", "1d"), into) for every, _, into in pairs)
    if not changes:
        raise click.UsageError("say what to change")
    settings.run(lambda client: update_tenant(client, name, lambda old: replace(old, **changes)))
    click.echo(f"{name} is changed")


@tenant.command("list", epilog=examples("plasma flaredb tenant list"))
@cluster_command
def list_tenants(settings: Settings) -> None:
    """Show all tenants."""
    import msgspec

    from plasmacloud.flaredb.operations import read_map

    now = settings.run(read_map)
    if settings.output != "table":
        emit(msgspec.json.decode(msgspec.json.encode(list(now.tenants.values()))), settings.output)
        return
    rows = [
        [
            each.name,
            f"{sum(leader.series for leader in map(now.leader, each.regions) if leader)} of {each.max_series}",
            f"{each.retention_ms / 86_400_000:g}d" if each.retention_ms else "forever",
            " ".join(f"{rollup.every_ms / 60_000:g}m:{rollup.into}" for rollup in each.rollups),
            each.forward,
        ]
        for each in now.tenants.values()
    ]
    table(["TENANT", "SERIES", "RETENTION", "ROLLUPS", "FORWARDED TO"], rows)


@tenant.command(epilog=examples("plasma flaredb tenant rules default rules.yml"))
@click.argument("name")
@click.argument("file", type=_FILE)
@cluster_command
def rules(settings: Settings, name: str, file: Path) -> None:
    """Replace its recording and alerting rules by those of a file of Prometheus; `groups: []` are none."""
    need_flaredb()
    from plasmacloud.flaredb.jobs.rule_file import read_rules
    from plasmacloud.flaredb.operations import update_tenant
    from plasmacloud.flaredb.records import RULES

    groups = read_rules(text := decode_text(file.read_bytes()))

    async def work(client: "Client") -> None:
        await update_tenant(client, name, lambda same: same)
        await client.put(RULES + name, text)

    settings.run(work)
    click.echo(f"{name} has {sum(len(group.rules) for group in groups)} rules")


@tenant.command(
    epilog=examples(
        "plasma flaredb tenant forward default https://site2:7400/api/v1/write --token-file token --ca site2.crt",
        "plasma flaredb tenant forward default --stop",
    )
)
@click.argument("name")
@click.argument("url", required=False)
@click.option("--as", "there", metavar="TENANT", help="Its name over there.  [default: the same]")
@click.option("--token-file", type=_FILE, help="A token for the other side, or USER:PASSWORD.")
@click.option("--ca", type=_FILE, help="Who has signed the other side's certificate.")
@click.option("--stop", is_flag=True, help="Send nothing more.")
@cluster_command
def forward(
    settings: Settings,
    name: str,
    url: str | None,
    *,
    there: str | None,
    token_file: Path | None,
    ca: Path | None,
    stop: bool,
) -> None:
    """Send all its samples, old and new, to an endpoint of remote write. Writes here never wait for that."""
    from base64 import b64encode

    import msgspec

    from plasmacloud.common.http_api.http_client import client_tls, parse_url
    from plasmacloud.flaredb.operations import update_tenant
    from plasmacloud.flaredb.records import REMOTES, RemoteAccount

    if stop == (url is not None):
        raise click.UsageError("say where to, or --stop")
    if url is not None and ("://" not in url or parse_url(url).target == "/" or "@" in url):
        raise ConfigError("the URL is like https://HOST:PORT/api/v1/write, and a password belongs in --token-file")
    client_tls(ca=ca)
    token, authority = (decode_text(each.read_bytes()).strip() if each else "" for each in (token_file, ca))
    authorization = f"Basic {b64encode(token.encode()).decode()}" if ":" in token else token and f"Bearer {token}"

    async def work(client: "Client") -> None:
        await update_tenant(client, name, lambda old: msgspec.structs.replace(old, forward=url or ""))
        account = msgspec.json.encode(RemoteAccount(url or "", there or name, authorization, authority))
        await (client.delete(REMOTES + name) if stop else client.put(REMOTES + name, account))

    settings.run(work)
    click.echo(f"{name} is not forwarded" if stop else f"{name} goes to {url}; `plasma flaredb status` says how late")


@tenant.command(epilog=examples("plasma flaredb tenant delete shop"))
@click.argument("name")
@click.confirmation_option(prompt="All its samples will be deleted. Go on?", help="Do not ask.")
@cluster_command
def delete(settings: Settings, name: str) -> None:
    """Delete a tenant with all its samples. `default` is there again at once, and empty."""
    from plasmacloud.flaredb.operations import delete_tenant

    settings.run(lambda client: delete_tenant(client, name))
    click.echo(f"{name} is deleted")


def _between(text: str, flag: str, least: str, most: str) -> int:
    if not parse_duration(least) <= (seconds := parse_duration(text)) <= parse_duration(most):
        raise click.UsageError(f"{flag} takes a time from {least} to {most}")
    return round(seconds * 1000)
