"""`plasma kv watch`: print changes to keys as they happen."""

from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import printable
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.kv.formatting import KEY, emit_one_of_many, key_value_fields

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.types import Event, WatchBatch


@click.command(
    epilog=examples(
        "plasma kv watch greeting",
        "plasma kv watch greeting --count 1                         # wait for the next change",
        "plasma kv watch --prefix /config/",
        "plasma kv watch --prefix /config/ --from-revision 120      # and what has happened since",
        "plasma kv watch --prefix '' -o json | jq .revision         # one line for each revision",
    )
)
@click.argument("key", type=KEY)
@click.argument("range_end", type=KEY, required=False)
@click.option("--prefix", is_flag=True, help="All keys that begin with KEY.")
@click.option("--from-key", is_flag=True, help="All keys from KEY on.")
@click.option(
    "--from-revision",
    "start_revision",
    type=click.IntRange(min=1),
    default=None,
    metavar="N",
    help="Start at revision N instead of the next change.",
)
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Exit after N revisions instead of on Ctrl-C.")
@click.option("--prev-kv", is_flag=True, help="Also show the previous value.")
@cluster_command
def watch(
    settings: Settings,
    key: bytes,
    range_end: bytes | None,
    prefix: bool,
    from_key: bool,
    start_revision: int | None,
    count: int | None,
    prev_kv: bool,
) -> None:
    """Print changes to KEY, or to the range from KEY up to RANGE_END.

    The watch resumes if members fail, so every change is printed once and in order. If --from-revision has been
    compacted, the error names the oldest available revision.
    """
    if (range_end is not None) + prefix + from_key > 1:
        raise click.UsageError("RANGE_END, --prefix and --from-key are mutually exclusive")
    if not (key or prefix or from_key):
        raise click.UsageError("KEY must not be empty; for all keys, use --prefix ''")

    async def follow(client: "Client") -> None:
        async with client.watch(
            key,
            range_end=range_end,
            prefix=prefix,
            from_key=from_key,
            start_revision=start_revision or 0,
            prev_kv=prev_kv,
        ) as batches:
            left = count or 0
            async for batch in batches:
                _print(batch, settings.output)
                left -= 1
                if left == 0:
                    return

    settings.run(follow)


def _print(batch: "WatchBatch", output: str) -> None:
    if output == "table":
        for event in batch.events:
            value = f"  {printable(event.kv.value)}" if event.kv.version else ""
            before = f"  (was {printable(event.prev_kv.value)})" if event.prev_kv is not None else ""
            click.echo(f"{batch.revision}  {event.kind.value:<6}  {printable(event.kv.key)}{value}{before}")
        return
    events = [_event(event) for event in batch.events]
    emit_one_of_many({"revision": batch.revision, "events": events}, output)


def _event(event: "Event") -> dict[str, Any]:
    fields: dict[str, Any] = {"event": event.kind.value, **key_value_fields(event.kv, keys_only=not event.kv.version)}
    if event.prev_kv is not None:
        fields["prev_kv"] = key_value_fields(event.prev_kv)
    return fields
