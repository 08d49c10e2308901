"""`plasma kv watch`: print changes to keys as they happen."""

from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit_event, printable
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.kv.formatting import check_range, key_value_fields, range_options

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.types import Event


@click.command(
    epilog=examples(
        "plasma kv watch greeting",
        "plasma kv watch greeting --count 1                         # wait for the next change",
        "plasma kv watch --prefix /config/",
        "plasma kv watch --prefix /config/ --from-revision 120      # and what has happened since",
        "plasma kv watch --prefix '' -o json | jq .revision         # one line for each revision",
    )
)
@range_options
@option(
    "--from-revision",
    "start_revision",
    type=click.IntRange(min=1),
    default=None,
    metavar="N",
    help="Start at revision N instead of the next change.",
)
@option("--count", type=click.IntRange(min=1), metavar="N", help="Exit after N revisions instead of on Ctrl-C.")
@option("--prev-kv", is_flag=True, help="Also show the previous value.")
@cluster_command
def watch(settings: Settings, start_revision: int | None, count: int | None, **where: Any) -> None:
    """Print changes to KEY, or to the range from KEY up to RANGE_END.

    The watch resumes if members fail, so every change is printed once and in order. If --from-revision has been
    compacted, the error names the oldest available revision.
    """
    check_range(where)

    async def follow(client: "Client") -> None:
        async with client.watch(start_revision=start_revision or 0, **where) as batches:
            left = count or 0
            async for batch in batches:
                fields = {"revision": batch.revision, "events": [_event(event) for event in batch.events]}
                emit_event(fields, settings.output, "\n".join(_line(batch.revision, event) for event in batch.events))
                left -= 1
                if left == 0:
                    return

    settings.run(follow)


def _line(revision: int, event: "Event") -> str:
    value = f"  {printable(event.kv.value)}" if event.kv.version else ""
    before = f"  (was {printable(event.prev_kv.value)})" if event.prev_kv is not None else ""
    return f"{revision}  {event.kind.value:<6}  {printable(event.kv.key)}{value}{before}"


def _event(event: "Event") -> dict[str, Any]:
    fields: dict[str, Any] = {"event": event.kind.value, **key_value_fields(event.kv, keys_only=not event.kv.version)}
    if event.prev_kv is not None:
        fields["prev_kv"] = key_value_fields(event.prev_kv)
    return fields
