"""`plasma s3 webhook`: the receivers of bucket notifications."""

from pathlib import Path

import click

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, print_result, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.s3.store import on_metadata


@click.group(
    cls=LazyGroup,
    aliases="s3 webhook",
    epilog=examples("plasma s3 webhook set indexer https://indexer.example.org/events"),
)
def webhook() -> None:
    """Manage the webhooks that buckets can send notifications to."""


@webhook.command(
    "set", epilog=examples("plasma s3 webhook set indexer https://indexer.example.org/events --token-file token")
)
@click.argument("name")
@click.argument("url")
@option("--token-file", type=FILE, metavar="FILE", help="Send this bearer token; - is standard input.")
@option("--ca-file", type=FILE, metavar="FILE", help="Verify the receiver with this CA.  [default: the system's]")
@cluster_command
def add(settings: Settings, name: str, url: str, *, token_file: Path | None, ca_file: Path | None) -> None:
    """Register or change a webhook, and print the ARN for a bucket's notification configuration."""
    from plasmacloud.lightningstor.records import Webhook
    from plasmacloud.lightningstor.rules.notifications import arn_of
    from plasmacloud.lightningstor.webhooks import set_webhook

    token, authority = ("" if file is None else read_text_file(file).strip() for file in (token_file, ca_file))
    new = Webhook(name=name, url=url, token=token, authority=authority)
    on_metadata(settings, lambda client: set_webhook(client, new))
    print_result({"name": name, "arn": arn_of(name)}, settings.output, arn_of(name))


@webhook.command("list", epilog=examples("plasma s3 webhook list"))
@cluster_command
def list_all(settings: Settings) -> None:
    """List the webhooks and how many events wait for each."""
    from plasmacloud.lightningstor.rules.notifications import arn_of
    from plasmacloud.lightningstor.webhooks import list_webhooks

    rows = [[each.name, each.url, arn_of(each.name), waiting] for each, waiting in on_metadata(settings, list_webhooks)]
    if settings.output == "table":
        table(["WEBHOOK", "URL", "ARN", "WAITING"], rows)
    else:
        emit([dict(zip(("name", "url", "arn", "waiting"), row, strict=True)) for row in rows], settings.output)


@webhook.command("delete", epilog=examples("plasma s3 webhook delete indexer"))
@click.argument("name")
@cluster_command
def remove(settings: Settings, name: str) -> None:
    """Remove a webhook that no bucket uses, and discard its undelivered events."""
    from plasmacloud.lightningstor.webhooks import remove_webhook

    on_metadata(settings, lambda client: remove_webhook(client, name))
    click.echo(f"webhook {name} removed")
