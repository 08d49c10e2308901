"""What the `plasma site` commands share: selecting VMs, calling the API, and printing the status."""

import functools
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command, run_remotely
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, safe, table

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection
    from plasmacloud.vmc.sites.records import Replicated

T = TypeVar("T")
YES: Final = option("--yes", is_flag=True, help="Do not ask for confirmation.", allow_from_autoenv=False)


def selecting_command(command: Callable[..., None]) -> Callable[..., None]:
    """Like `cloud_command`, but also pass a `SiteSelection` from the names and the options."""

    @click.argument("names", nargs=-1, metavar="[VM]...")
    @option("--tag", "tags", multiple=True, help="Select the VMs with this tag. Repeatable.")
    @option("--in-project", "projects", multiple=True, metavar="NAME", help="Select this project. Repeatable.")
    @option("--all", "every", is_flag=True, help="Select all VMs.", allow_from_autoenv=False)
    @cloud_command
    @functools.wraps(command)
    def with_selection(settings: CloudSettings, **options: Any) -> None:
        from plasmacloud.vmc.sites.records import SiteSelection

        names, tags, projects, every = map(options.pop, ("names", "tags", "projects", "every"))
        if not (names or tags or projects or every or options.get("clean_up")):
            raise click.UsageError("name VMs, or select them with --tag, --in-project or --all")
        vms = tuple(dict.fromkeys(map(settings.qualify, names)))
        command(settings, SiteSelection(vms=vms, tags=tags, projects=projects, all=every), **options)

    return with_selection


def with_api(settings: CloudSettings, work: "Callable[[ApiConnection], Awaitable[T]]") -> T:
    return run_remotely(settings.api_servers(), work)


def request(settings: CloudSettings, method: str, path: str, kind: type[T], body: object = None, **query: object) -> T:
    return with_api(settings, lambda api: api.call(method, "/v1/site" + path, kind, body, query=query))


def show(settings: CloudSettings, result: object, *lines: str) -> None:
    if settings.output != "table":
        emit(result, settings.output)
    for line in lines if settings.output == "table" else ():
        click.echo(safe(line))


def print_items(items: "Iterable[Replicated]") -> None:
    rows = (
        [item.kind, item.name, item.role or "-", item.other_role or "-", item.lag_text, item.state_text]
        for item in items
    )
    table(["KIND", "NAME", "HERE", "THERE", "LAG", "STATE"], ([safe(cell) for cell in row] for row in rows))
