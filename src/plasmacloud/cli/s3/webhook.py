"""`plasma s3 webhook`: the receivers of bucket notifications."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.output import emit, print_result, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.s3.store import connector, on_metadata

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.group(
    cls=LazyGroup,
    epilog=examples("plasma s3 webhook set indexer https://indexer.example.org/events"),
)
def webhook() -> None:
    """Manage the webhooks that buckets can send notifications to."""


@webhook.command(
    "set", epilog=examples("plasma s3 webhook set indexer https://indexer.example.org/events --token-file token")
)
@click.argument("name")
@click.argument("url", required=False)
@option("--token-file", type=FILE, metavar="FILE", help="Send this bearer token; - is standard input.")
@option("--ca-file", type=FILE, metavar="FILE", help="Verify the receiver with this CA.  [default: the system's]")
@click.option(
    "--project",
    "projects",
    multiple=True,
    metavar="NAME",
    help="Let the buckets of this project use it, or of all with '*'. Repeatable.  [default: default]",
)
@cluster_command
def change(
    settings: Settings,
    name: str,
    url: str | None,
    *,
    token_file: Path | None,
    ca_file: Path | None,
    projects: tuple[str, ...],
) -> None:
    """Register or change a webhook, and print the ARN for a bucket's notification configuration.

    What you omit stays as it is. An empty file removes the token or the CA.
    """
    from plasmacloud.lightningstor.recovery.store_link import metadata_store
    from plasmacloud.lightningstor.rules.notifications import arn_of
    from plasmacloud.lightningstor.webhooks import set_webhook

    token, authority = (None if file is None else read_text_file(file).strip() for file in (token_file, ca_file))
    given = {"url": url, "token": token, "authority": authority, "projects": tuple(sorted({*projects})) or None}

    async def work(main: "Client") -> None:
        async with metadata_store(main, connector(settings)) as client:
            await set_webhook(client, name, main, **{field: it for field, it in given.items() if it is not None})

    settings.run(work)
    print_result({"name": name, "arn": arn_of(name)}, settings.output, arn_of(name))


@webhook.command("list", epilog=examples("plasma s3 webhook list"))
@cluster_command
def list_all(settings: Settings) -> None:
    """List the webhooks and how many events wait for each."""
    from plasmacloud.lightningstor.rules.notifications import arn_of
    from plasmacloud.lightningstor.webhooks import list_webhooks

    found = on_metadata(settings, list_webhooks)
    if settings.output == "table":
        rows = [[it.name, it.url, ", ".join(it.projects), arn_of(it.name), waiting] for it, waiting in found]
        table(["WEBHOOK", "URL", "PROJECTS", "ARN", "WAITING"], rows)
    else:
        documents = [
            {"name": it.name, "url": it.url, "projects": it.projects, "arn": arn_of(it.name), "waiting": waiting}
            for it, waiting in found
        ]
        emit(documents, settings.output)


@webhook.command("delete", epilog=examples("plasma s3 webhook delete indexer"))
@click.argument("name")
@cluster_command
def delete(settings: Settings, name: str) -> None:
    """Delete a webhook that no bucket uses, and discard its undelivered events."""
    from plasmacloud.lightningstor.webhooks import remove_webhook

    on_metadata(settings, lambda client: remove_webhook(client, name))
    click.echo(f"webhook {name} removed")
