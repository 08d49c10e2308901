"""Selects several VMs by name or tag, and tracks a command's outcome for each."""

import itertools
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings
from plasmacloud.cli.common.options import option, options

if TYPE_CHECKING:
    from plasmacloud.vmc.model.inventory import Inventory

T = TypeVar("T")


selection_options = options(
    click.argument("name", required=False, shell_complete=completion.vms),
    click.argument("more", nargs=-1, metavar="...", shell_complete=completion.vms),
    option(
        "--tag",
        "tags",
        multiple=True,
        metavar="TAG",
        allow_from_autoenv=False,
        help="Select the project's VMs that have all of these tags.",
    ),
)


class RepeatedCommand(click.Command):
    """A command for one NAME, which runs once for each of several names before its options, until one fails."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        names = ctx.meta[__name__] = list(itertools.takewhile(lambda word: not word.startswith("-"), args))
        return super().parse_args(ctx, [*names[:1], *args[len(names) :]])

    def invoke(self, ctx: click.Context) -> Any:
        for name in dict.fromkeys(ctx.meta.get(__name__) or [ctx.params["name"]]):
            ctx.params["name"] = name
            if result := super().invoke(ctx):
                break
        return result


class Selection(NamedTuple):
    """The names or tags that the user has given."""

    name: str | None
    more: tuple[str, ...]
    tags: tuple[str, ...]

    def single(self, settings: CloudSettings) -> str:
        """Return the full name if exactly one was given, and otherwise an empty string."""
        if bool(self.name) == bool(self.tags) or (self.tags and self.name is not None):
            raise click.UsageError("give either the names of VMs or --tag")
        return settings.qualify(self.name) if self.name and not self.more else ""

    def resolve(self, settings: CloudSettings, inventory: "Inventory", *, only_running: bool) -> list[str]:
        """Return the full names in start order. Raises `NoSuchVm`. A tag never selects another project's VMs."""
        from plasmacloud.vmc.model.start_order import in_start_order
        from plasmacloud.vmc.service.vms import NoSuchVm, no_such_vm

        specs = {
            name: vm.spec for name, vm in inventory.vms.items() if vm.spec and not (vm.spec.deleted or vm.spec.staging)
        }
        project = settings.project or "default"
        if self.name:
            names = [settings.qualify(name) for name in (self.name, *self.more)]
        else:
            eligible = (it for it in specs.values() if it.project == project and (it.running or not only_running))
            names = [it.name for it in eligible if inventory.vms[it.name].has_tags(self.tags)]
        if not names:
            raise NoSuchVm(
                f"no {'running ' * only_running}VM of the project {project} has the tag {' and '.join(self.tags)}"
            )
        for unknown in (name for name in names if name not in specs):
            raise no_such_vm(unknown, specs)
        return [spec.name for spec in in_start_order(specs[name] for name in names)]


class Batch:
    """The VMs of one command, and the errors of those that have dropped out."""

    def __init__(self, names: list[str]) -> None:
        self._names = names
        self.failed: dict[str, PlasmaError] = {}

    async def each(self, step: Callable[[str], Awaitable[T]]) -> dict[str, T]:
        """Run a step for each remaining VM in turn, report the errors, and return the other results."""
        results = {}
        for name in (name for name in self._names if name not in self.failed):
            try:
                results[name] = await step(name)
            except PlasmaError as error:
                errors.say(f"error: {name}: {error}", color="red")
                self.failed[name] = error
        return results

    @property
    def exit_code(self) -> int:
        codes = {self.failed[name].exit_code if name in self.failed else ExitCode.OK for name in self._names}
        if ExitCode.OUTCOME_UNKNOWN in codes:
            return ExitCode.OUTCOME_UNKNOWN
        return codes.pop() if len(codes) == 1 else ExitCode.INCOMPLETE
