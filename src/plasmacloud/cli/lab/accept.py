"""`plasma lab accept`: test an installed cluster before it goes into production."""

import contextlib
import sys
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.maintenance import CONFIG, on_site, own_machine
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import confirm_at_terminal
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import FOLDER, option
from plasmacloud.cli.common.output import safe
from plasmacloud.cli.common.settings import duration_option
from plasmacloud.cli.lab.commands import evidence_directory, run_and_exit
from plasmacloud.cluster.acceptance.messages import MAX_FAULT_S
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.lab.targets.cluster.acceptance.observations import Step

if TYPE_CHECKING:
    from plasmacloud.acceptance.plan import Options, Plan

_POWER_OPTIONS: Final = ("--power-off", "--power-on")
_MIN_HOLD_S: Final = 10.0


@click.command(
    epilog=examples(
        "plasma lab accept --dry-run",
        "plasma lab accept --pull-plug",
        "plasma lab accept --power-off 'pdu off {machine}' --power-on 'pdu on {machine}'",
        "plasma lab accept --machine n4 --only speed --only kill",
    )
)
@option("--machine", "machines", multiple=True, metavar="NAME", help="Test only this member. Repeatable.")
@option(
    "--only",
    multiple=True,
    type=click.Choice([step.value for step in Step]),
    metavar="STEP",
    help=f"Take only this step: {', '.join(Step)}. Repeatable.",
)
@option("--pool", default="default", help="Pool for the guests' disks.")
@option("--pull-plug", is_flag=True, help="Test power cuts, and ask you to pull each plug.")
@option("--power-off", default="", metavar="COMMAND", help="Test power cuts with this shell command for {machine}.")
@option("--power-on", default="", metavar="COMMAND", help="The shell command that switches {machine} on again.")
@option(
    "--backup-to",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    help="Where to keep the temporary backup.  [default: in --out]",
)
@duration_option(
    "--hold", default="30s", help="How long each fault lasts. It must exceed the time to detect a failure."
)
@duration_option("--within", default="60s", help="The longest outage of the guest that passes.")
@duration_option(
    "--rejoin", default="10m", help="Time limit for a machine to return, and for the cluster to become healthy."
)
@option(
    "--allow-other-vms",
    is_flag=True,
    allow_from_autoenv=False,
    help="Also test machines with other VMs, which will crash.",
)
@option("--out", type=FOLDER, help="Evidence directory.  [default: plasma-lab/TIME]")
@option("--dry-run", is_flag=True, help="Only show the plan.")
@option("--yes", is_flag=True, help="Do not ask for confirmation.", allow_from_autoenv=False)
@option("--clean-up", is_flag=True, help="Only remove what a test has left that was killed.")
@CONFIG
def accept(
    *,
    only: tuple[str, ...],
    hold: float,
    within: float,
    rejoin: float,
    out: Path | None,
    dry_run: bool,
    yes: bool,
    clean_up: bool,
    config: Path,
    **given: Any,
) -> None:
    """Test an installed cluster with real faults, before it goes into production. Run it as root on a member.

    A Linux guest commits transactions while each machine in turn is measured, killed, frozen and partitioned. After
    each fault, every replica must have every acknowledged write. Finally the guest is backed up and restored. Add
    power cuts to find drives that lie about flushes.

    The command shows its plan and asks first. Each fault ends by itself, even if the command is killed.

    Exit codes: 0, passed; 1, failed or inconclusive; 3, refused; 130, interrupted.
    """
    from plasmacloud.acceptance import preparation
    from plasmacloud.acceptance.plan import Options
    from plasmacloud.operations.maintenance.machine import NotNow

    options = Options(only=tuple(map(Step, only)), hold_s=hold, within_s=within, rejoin_s=rejoin, **given)
    _check_options(options)
    if clean_up and dry_run:
        raise click.UsageError("--clean-up cannot be combined with --dry-run")
    machine = own_machine(config)
    if not machine.closed:
        raise NotNow("machines accept faults only in a closed cluster", hint="run `plasma cluster close`")
    if clean_up:
        project = on_site(machine, lambda site: preparation.clean_up(site, machine, config))
        click.echo(f"removed the project {project}" if project else "no test has left a project")
        return
    plan = on_site(machine, lambda site: preparation.plan_test(site, machine, options))
    for line in plan.describe():
        click.echo(safe(line))
    if dry_run:
        return
    confirm_at_terminal("Continue?", yes=yes)
    _build_guest()
    _run(plan, machine, config, evidence_directory(out))


def _check_options(options: "Options") -> None:
    from plasmacloud.acceptance.power_switch import PLACEHOLDER

    commands = options.power_off, options.power_on
    if any(commands) and (options.pull_plug or not all(commands)):
        raise click.UsageError("give either --pull-plug, or both --power-off and --power-on")
    if any(commands) and len(options.machines) != 1 and not all(PLACEHOLDER in command for command in commands):
        raise click.UsageError(f"both power commands must contain {PLACEHOLDER}, unless you select one --machine")
    if Step.POWER_CUT in options.only and not (any(commands) or options.pull_plug):
        raise click.UsageError("a power cut needs --pull-plug, or --power-off and --power-on")
    if not _MIN_HOLD_S <= options.hold_s <= MAX_FAULT_S:
        raise click.UsageError(f"--hold must be between {_MIN_HOLD_S:g}s and {MAX_FAULT_S:g}s")


def _build_guest() -> None:
    from plasmacloud.guests.linux import ensure_image

    try:
        ensure_image(errors.say)
    except ConfigError as error:
        hint = (
            "without an apt mirror, copy ~/.cache/plasmacloud from a machine with the same Debian release "
            "that has run `plasma lab run vm-power-cut`"
        )
        raise ConfigError(str(error), hint=hint) from error


def without_power_commands(words: Sequence[str]) -> list[str]:
    """Return a command line for the evidence. The power commands are left out, because they may contain passwords."""
    public = []
    for previous, word in zip(("", *words), words, strict=False):
        option, equals, _ = word.partition("=")
        hidden = f"{option}=…" if equals and option in _POWER_OPTIONS else word
        public.append("…" if previous in _POWER_OPTIONS else hidden)
    return public


def _run(plan: "Plan", machine: MachineConfig, config: Path, root: Path) -> NoReturn:
    from plasmacloud.acceptance.rig import AcceptanceRig
    from plasmacloud.acceptance.steps import run_steps
    from plasmacloud.cli.cluster.startup import connect
    from plasmacloud.lab.engine.coverage import Coverage
    from plasmacloud.lab.engine.evidence import command_line
    from plasmacloud.lab.engine.recorder import Recorder
    from plasmacloud.lab.runner import ExternalRun

    def show(text: str) -> None:
        with contextlib.suppress(OSError):  # The cleanup must continue after the terminal has closed.
            click.echo(f"      {safe(text)}", file=sys.stdout)  # The live display replaces this stream.

    def prepare(_: object, recorder: Recorder, scratch: Path) -> tuple[AcceptanceRig, Coroutine[None, None, None]]:
        rig = AcceptanceRig(plan, machine, config, connect(machine), recorder, scratch, show)
        return rig, run_steps(rig)

    coverage = Coverage(remarks=[f"not tested: {text}" for text in plan.untested])
    external = ExternalRun(prepare, without_power_commands(command_line()))
    run_and_exit(click.get_current_context(), [plan.for_lab()], root, 0, coverage=coverage, external=external)
