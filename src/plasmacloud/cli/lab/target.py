"""`plasma lab init` and `plasma lab check`: set up a user's own service as a lab target."""

import re
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.printable import without_commands
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.named_file import write_page
from plasmacloud.cli.common.options import EXISTING_FILE, FILE, option

if TYPE_CHECKING:
    from collections.abc import Sequence

    from plasmacloud.lab.engine.plan import ScenarioPlan
    from plasmacloud.lab.targets.service.target import ServiceTarget

_WAYS = ("http", "command", "sql", "redis", "python")
_EXAMPLES = ("sqlite", "redis", "nats", "patroni", "replicated", "proxied", "broken")
_START = "./my-service --port {port} --data {dir}"


@click.command(
    epilog=examples(
        "plasma lab init                                   # asks five questions",
        "plasma lab init --start './shop --port {port} --data {dir}' --nodes 3 --way http",
        "plasma lab init --example replicated              # three nodes in Python, complete",
    )
)
@click.argument("file", type=FILE, default="target.toml")
@option("--start", metavar="COMMAND", help=f"Command that starts a node. [default: {_START}]")
@option("--nodes", type=click.IntRange(1, 9), help="Number of nodes. [default: 1]")
@option("--way", type=click.Choice(_WAYS), help="Protocol that clients use to write and read. [default: http]")
@option("--ready", metavar="REQUEST", help="Readiness check for a node: 'GET /health', or a command.")
@option("--leader", metavar="REQUEST", help="Check that only the leader passes: 'GET /primary', or a command.")
@option("--example", type=click.Choice(_EXAMPLES), help="Copy a working example and its service.")
def init(
    file: Path,
    start: str | None,
    nodes: int | None,
    way: str | None,
    ready: str | None,
    leader: str | None,
    example: str | None,
) -> None:
    """Create FILE, a commented target file that describes your service to the lab.

    On a terminal, the command prompts for settings that no flag provides. Otherwise it uses the defaults.
    """
    from plasmacloud.lab.targets.service.template import CLIENT, Answers, render

    if example is not None:
        _copy_example(example, file)
    else:
        asked = sys.stdin.isatty() and sys.stdout.isatty()
        if start is None:
            start = click.prompt("How is a node started?", default=_START) if asked else _START
        if nodes is None:
            nodes = click.prompt("How many nodes?", default=1, type=click.IntRange(1, 9)) if asked else 1
        if way is None:
            kind = click.Choice(_WAYS)
            way = click.prompt("How do clients write and read?", default=_WAYS[0], type=kind) if asked else _WAYS[0]
        if ready is None and asked:
            ready = _optional("Readiness check for a node (GET /health, a command, or empty)")
        if leader is None and asked and nodes > 1:
            leader = _optional("Check that only the leader passes (GET /primary, a command, or empty)")
        client = file.with_name("client.py")
        name = re.sub(r"[^a-z0-9]+", "-", file.absolute().parent.name.lower()).strip("-")[:40] or "service"
        _refuse_existing(file, *([client] if way == "python" else []))
        write_page(file, render(Answers(name, start, nodes, way, ready or "", leader or ""), str(file), client.name))
        if way == "python":
            write_page(client, CLIENT)
    click.echo(f"Wrote {file}. Review it, then run: plasma lab check {file}")


def _optional(question: str) -> str:
    return str(click.prompt(question, default="", show_default=False)).strip()


def _refuse_existing(*files: Path) -> None:
    for file in files:
        if file.exists():
            raise ConfigError(f"{file} already exists", hint="choose another file name, or remove the file")


def _copy_example(name: str, file: Path) -> None:
    """Copy an example target file and the programs that it refers to."""
    from plasmacloud.lab import examples as shipped

    folder = Path(shipped.__path__[0])
    text = (folder / f"{name}.toml").read_text(encoding="utf-8")
    programs = re.findall(r"\{here\}/([\w.]+)", text)
    _refuse_existing(file, *(file.with_name(program) for program in programs))
    write_page(file, text)
    for program in programs:
        shutil.copyfile(folder / program, file.with_name(program))


@click.command(epilog=examples("plasma lab check target.toml", "plasma lab check target.toml --no-start"))
@click.argument("file", type=EXISTING_FILE)
@option("--no-start", is_flag=True, help="Validate the file without starting the service.")
@click.pass_context
def check(ctx: click.Context, file: Path, no_start: bool) -> None:
    """Validate the target FILE, then start the service once, write, read and stop it.

    No faults are injected. The command lists the scenarios that the file supports, and what the others require.
    """
    from plasmacloud.lab.targets.service.target_file import BadTargetFile, open_target

    try:
        target = open_target(file)
    except BadTargetFile as error:
        for mistake in error.mistakes:
            click.echo(without_commands(f"{file}: {mistake}"))
        ctx.exit(ExitCode.CONFIG)
    if problem := target.missing():
        raise ConfigError(f"{file}: {problem}")
    if not no_start and not _tried(target):
        ctx.exit(ExitCode.FAILED)
    _say_possible(target)


def _tried(target: "ServiceTarget") -> bool:
    """Run the smoke test, print each step, and return whether all steps passed."""
    from plasmacloud.lab.targets.service.smoke_test import Step, run_smoke_test

    def tell(step: Step) -> None:
        click.echo(without_commands(f"{'ok ' if step.good else 'BAD'}  {step.section:<10}  {step.what}"))

    return run_smoke_test(target, tell, apart=target.uncuttable() is None) is None


def require_service(file: str, plans: "Sequence[ScenarioPlan]") -> tuple[str, float]:
    """Smoke-test the target in ``file``, and return its name and its startup time in seconds.

    Raises `PlasmaError` if its ``plans`` could not even start: one clear error is better than many inconclusive
    scenarios.
    """
    from plasmacloud.lab.engine.plan import NETWORK
    from plasmacloud.lab.registry.scenarios import cuts_network
    from plasmacloud.lab.targets.service.smoke_test import Step, run_smoke_test
    from plasmacloud.lab.targets.service.target_file import open_target

    target = open_target(Path(file))
    steps: list[Step] = []
    cut = [plan.options.get(NETWORK) for plan in plans if plan.target == target.name and cuts_network(plan)]
    bad = run_smoke_test(target, steps.append, briefly=True, apart=bool(cut), network=cut[0] if cut else None)
    if bad is not None:
        hint = f"test it step by step with: plasma lab check {file}"
        raise PlasmaError(f"{target.name} cannot be tested: {bad.section}: {bad.what}", hint=hint)
    return target.name, max(step.ready_s for step in steps)


def _say_possible(target: "ServiceTarget") -> None:
    from plasmacloud.lab.planner import by_default, lacking
    from plasmacloud.lab.registry.scenarios import SCENARIOS
    from plasmacloud.lab.scenarios.requirements import why_not_here
    from plasmacloud.sandbox.network import choose

    fitting = [each for each in SCENARIOS.values() if target.lacks(each.name) is None and by_default(target, each)]
    here = {each.name: why_not_here(each, target) for each in fitting}
    click.echo(f"can run: {', '.join(name for name, problem in here.items() if problem is None)}")
    if target.uncuttable() is None:
        mechanism, why = choose()
        click.echo(f"network partitions use {mechanism}{f' ({why})' if why else ''}")
    for name, problem in here.items():
        if problem is not None:
            click.echo(f"cannot run here: {name}: {problem}")
    for line in lacking(target, [*SCENARIOS.values()]):
        click.echo(line)
