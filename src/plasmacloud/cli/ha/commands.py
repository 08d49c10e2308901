"""`plasma ha`: show the leader and the quorum health of an election, and run operator actions."""

import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.settings import Duration, root_settings
from plasmacloud.cli.ha.client import HaSettings, ha_command, ha_options

if TYPE_CHECKING:
    from plasmacloud.common.http_api.http_client import Url


@click.group(
    cls=LazyGroup,
    lazy={
        "failover": Lazy("plasmacloud.cli.ha.failover:failover", "Hand leadership to another node."),
        "split-brain": Lazy("plasmacloud.cli.ha.failover:split_brain", "Detect and recover from split brain."),
        "backup": Lazy("plasmacloud.cli.ha.backup:backup", "Back up and restore the election tables."),
    },
    epilog=examples(
        "plasma ha status --server 127.0.0.1:8997 --server 127.0.0.1:8998",
        "plasma ha quorum status -o json",
        "plasma ha failover trigger --operator ann --reason 'kernel update'",
        "plasma ha split-brain detect",
        "plasma ha backup create ha.backup --backend postgres://ha@127.0.0.1/ha",
    ),
)
@ha_options(root=True)
@click.pass_context
def ha(ctx: click.Context, /, **said: Any) -> None:
    """Monitor and manage leader election.

    \b
    Exit codes:
      0  healthy, or done              4  outcome unknown
      1  degraded, or split brain      5  quorum lost, or no server answers
      2  invalid flags or arguments    6  configuration refused
      3  refused, nothing changed      7  a backup is damaged
    """
    root = root_settings()
    ctx.obj = HaSettings(root.output, root.timeout_s).overridden(said)


_CLEAR = "\x1b[2J\x1b[H"
_STATUS_HEADER = ["NODE", "ROLE", "LEADER", "EPOCH", "SINCE", "QUORUM", "WRITES", "SERVER"]


@ha.command(
    epilog=examples(
        "plasma ha status",
        "plasma ha status --server n1:8997 --server n2:8997 --watch",
        "plasma ha status -o json | jq -r '.[] | select(.role == \"leader\") | .node_id'",
    )
)
@option("--watch", is_flag=True, help="Refresh until interrupted with Ctrl-C.")
@option("--interval", type=Duration(), default="1s", help="Refresh interval for --watch.")
@ha_command
def status(settings: HaSettings, watch: bool, interval: float) -> None:
    """Show the status that each election server reports.

    Exit codes: 0 all servers answer, they agree on one leader and the quorum is healthy; 1 one of these conditions
    fails; 5 no server answers, or the quorum is lost.
    """
    _repeat(lambda: _show_status(settings), watch, interval, settings)


def _show_status(settings: HaSettings) -> int:
    rows = settings.run(lambda client: client.ask_all("/v1/ha/status"))
    if settings.output != "table":
        emit([_plain(url, said) for url, said in rows], settings.output)
    else:
        table(_STATUS_HEADER, [_cells(url, said) for url, said in rows])
        for _, said in rows:
            if isinstance(said, PlasmaError):
                errors.say(f"{said}", color="red")
            elif said.get("held"):
                errors.say(f"elections are held off {said['held']}", color="yellow")
    return _judge([said for _, said in rows])


def _judge(answers: list[Any]) -> int:
    """Return the exit code for the status responses of all servers."""
    answered = [said for said in answers if isinstance(said, dict)]
    if not answered or all(said["quorum_health"] == "lost" for said in answered):
        return ExitCode.UNAVAILABLE
    leaders = {said["leader_id"] for said in answered}
    one = len(leaders) == 1 and leaders != {""} and sum(said["role"] == "leader" for said in answered) <= 1
    healthy = all(said["quorum_health"] == "healthy" for said in answered)
    return ExitCode.OK if one and healthy and len(answered) == len(answers) else ExitCode.FAILED


def _plain(url: "Url", said: Any) -> dict[str, Any]:
    if isinstance(said, PlasmaError):
        return {"server": url.text, "ok": False, "error": str(said)}
    return {"server": url.text, "ok": True, **said}


def _cells(url: "Url", said: Any) -> list[object]:
    if isinstance(said, PlasmaError):
        return ["-", "no answer", *["-"] * (len(_STATUS_HEADER) - 3), url.netloc]
    return [
        said["node_id"],
        said["role"],
        said["leader_id"] or "-",
        said["epoch"] or "-",
        (said["since"] or "-").partition(".")[0].replace("T", " "),
        said["quorum_health"],
        "yes" if said["write_ready"] else "no",
        url.netloc,
    ]


def _repeat(show: Callable[[], int], watch: bool, interval_s: float, settings: HaSettings) -> None:
    """Call ``show`` once, or repeatedly with ``watch``, and exit with the code that it returned last."""
    code = show()
    while watch:
        time.sleep(interval_s)
        if settings.output == "table" and sys.stdout.isatty():
            click.echo(_CLEAR, nl=False)
        code = show()
    click.get_current_context().exit(code)


@ha.group(epilog=examples("plasma ha quorum status"))
def quorum() -> None:
    """Check whether the election database can safely accept writes."""


@quorum.command("status", epilog=examples("plasma ha quorum status", "plasma ha quorum status -o json | jq .reasons"))
@option("--watch", is_flag=True, help="Refresh until interrupted with Ctrl-C.")
@option("--interval", type=Duration(), default="1s", help="Refresh interval for --watch.")
@ha_command
def quorum_status(settings: HaSettings, watch: bool, interval: float) -> None:
    """Show quorum health, replicas and recent transitions, as reported by the first server that answers.

    Exit codes: 0 healthy; 1 degraded; 5 lost, or no server answers.
    """
    _repeat(lambda: _show_quorum(settings), watch, interval, settings)


def _show_quorum(settings: HaSettings) -> int:
    said = settings.run(lambda client: client.call_any("GET", "/v1/ha/quorum"))
    if settings.output != "table":
        emit(said, settings.output)
    else:
        _print_quorum(said)
    codes = {"healthy": ExitCode.OK, "degraded": ExitCode.FAILED}
    return codes.get(said["quorum_health"], ExitCode.UNAVAILABLE)


def _print_quorum(said: dict[str, Any]) -> None:
    click.echo(f"quorum: {said['quorum_health']}, writes: {'yes' if said['write_ready'] else 'no'}, ", nl=False)
    click.echo(f"synchronous replicas: {said['sync_replicas']} of {said['min_sync_replicas']} required")
    for reason in said["reasons"]:
        errors.say(f"  {reason}", color="yellow")
    if said["replicas"]:
        click.echo()
        table(
            ["REPLICA", "STATE", "SYNC", "LAG BYTES", "LAG MS"],
            [
                [
                    r["name"],
                    r["state"] or "-",
                    r["sync_state"] or "-",
                    "-" if r["lag_bytes"] is None else r["lag_bytes"],
                    "-" if r["lag_ms"] is None else round(r["lag_ms"]),
                ]
                for r in said["replicas"]
            ],
        )
    if said["transitions"]:
        click.echo()
        table(["AT", "FROM", "TO", "REASON"], [[t["at"], t["from"], t["to"], t["reason"]] for t in said["transitions"]])
