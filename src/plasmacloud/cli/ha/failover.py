"""`plasma ha failover` and `plasma ha split-brain`: operator actions, audited with a name and a reason."""

import secrets
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option, options
from plasmacloud.cli.common.output import emit, print_result
from plasmacloud.cli.ha.client import HaClient, HaSettings, ha_command
from plasmacloud.iam.client.errors import Refused

if TYPE_CHECKING:
    from plasmacloud.common.http_api.http_client import Url


ACTION_TIMEOUT_S = 15.0
"""Timeout of an operator action. A failover request includes the wait for the new leader."""
DETECT_TIMEOUT_S = 10.0


def _named(operator: str | None) -> str:
    """Return the operator name, which defaults to the logged-in user."""
    from plasmacloud.iam.client.session import NotLoggedIn, read_credentials

    try:
        return operator or read_credentials().user
    except NotLoggedIn:
        raise click.MissingParameter(param_type="option", param_hint="--operator") from None


operator_options = options(
    option(
        "--operator",
        metavar="NAME",
        help="Operator name to record in the audit log. [default: the user of plasma login]",
    ),
    option("--reason", required=True, help="Reason to record in the audit log."),
)


@click.group(epilog=examples("plasma ha failover trigger --operator ann --reason 'kernel update'"))
def failover() -> None:
    """Hand leadership to another node."""


@failover.command(
    epilog=examples(
        "plasma ha failover trigger --operator ann --reason 'kernel update'",
        "plasma ha failover trigger --server n1:8997 --server n2:8997 --operator ann --reason drill -o json",
    )
)
@operator_options
@option("--force", is_flag=True, help="Fail over even if a replica lags or no other node is known to be alive.")
@ha_command
def trigger(settings: HaSettings, operator: str | None, reason: str, force: bool) -> None:
    """Make the leader resign and wait for a new leader.

    The leader must be among the given servers. Exit codes: 0 another node is leader; 3 refused, the leader is
    unchanged; 4 the leader resigned, but no new leader is known yet; 5 no server answers.
    """
    body = {"operator": _named(operator), "reason": reason, "force": force}
    said = settings.run(lambda client: _to_leader(client, "/v1/ha/failover", body))
    old, new = (f"{said[f'{age}_leader']} (epoch {said[f'{age}_epoch']})" for age in ("old", "new"))
    print_result(said, settings.output, f"{old} -> {new} in {said['took_ms']:.1f} ms")


async def _to_leader(client: HaClient, path: str, body: dict[str, Any]) -> Any:
    """Send a request to the leader. If leadership has just moved, retry once on the new leader."""
    answers = await client.ask_all("/v1/ha/status")
    leaders = [url for url, said in answers if isinstance(said, dict) and said["role"] == "leader"]
    alive = [url for url, said in answers if isinstance(said, dict)]
    if not alive:
        raise next(said for _, said in answers if isinstance(said, PlasmaError))
    headers = {"idempotency-key": secrets.token_hex(16)}
    try:
        return await client.call((leaders or alive)[0], "POST", path, body, headers=headers, timeout_s=ACTION_TIMEOUT_S)
    except Refused as refusal:
        again = await _find(client, refusal.document.get("leader")) if refusal.kind == "not-leader" else None
        if again is not None:
            return await client.call(again, "POST", path, body, headers=headers, timeout_s=ACTION_TIMEOUT_S)
        named = refusal.document.get("leader_url")
        if named and not refusal.hint:
            refusal.hint = f"add the leader's server: --server {named}"
        raise


async def _find(client: HaClient, node_id: Any) -> "Url | None":
    """Return the URL of a node if the operator listed it. The token is never sent to other servers."""
    for url, said in await client.ask_all("/v1/ha/status"):
        if node_id and isinstance(said, dict) and said["node_id"] == node_id:
            return url
    return None


@click.group("split-brain", epilog=examples("plasma ha split-brain detect"))
def split_brain() -> None:
    """Detect and recover from split brain."""


@split_brain.command(
    epilog=examples("plasma ha split-brain detect", "plasma ha split-brain detect -o json | jq .findings")
)
@ha_command
def detect(settings: HaSettings) -> None:
    """Check all servers and database hosts for persistent disagreement about the leader.

    Exit codes: 0 no split brain; 1 split brain detected; 5 no server answers.
    """
    said = settings.run(lambda client: client.call_any("GET", "/v1/ha/split-brain", timeout_s=DETECT_TIMEOUT_S))
    if settings.output != "table":
        emit(said, settings.output)
    else:
        click.echo("split brain detected" if said["detected"] else "no split brain")
        _print_findings(said["findings"])
    for text in said["unseen"]:
        errors.say(f"could not check: {text}", color="yellow")
    if said["held"]:
        errors.say(f"elections are held off {said['held']}", color="yellow")
    if said["detected"]:
        click.get_current_context().exit(ExitCode.FAILED)


def _print_findings(findings: list[dict[str, Any]]) -> None:
    for finding in findings:
        click.echo(f"{finding['kind']}: {finding['summary']}")
        for name, value in finding["evidence"].items():
            click.echo(f"  {name}: {'-' if value is None else value}")


@split_brain.command(
    epilog=examples(
        "plasma ha split-brain recover --strategy promote-leader --operator ann --reason 'n1 came back'",
        "plasma ha split-brain recover --strategy manual-reconcile --operator ann --reason 'two primaries'",
    )
)
@option(
    "--strategy",
    required=True,
    type=click.Choice(["promote-leader", "manual-reconcile"]),
    help="promote-leader keeps the legitimate leader; manual-reconcile fences all nodes until released.",
)
@operator_options
@option("--force", is_flag=True, help="Recover even if no split brain was detected.")
@ha_command
def recover(settings: HaSettings, strategy: str, operator: str | None, reason: str, force: bool) -> None:
    """Recover from a split brain.

    promote-leader keeps the node that holds both the lock and the newest epoch, and disconnects all others. If there is
    no such node, it raises the epoch and a new election follows.

    manual-reconcile raises the epoch on every primary and suspends elections until `plasma ha split-brain release`.

    Exit codes: 0 done; 3 refused, nothing changed; 4 outcome unknown; 5 no server answers.
    """
    _order(settings, {"strategy": strategy, "operator": _named(operator), "reason": reason, "force": force})


@split_brain.command(
    epilog=examples("plasma ha split-brain release --operator ann --reason 'n1 is rewound, data compared'")
)
@operator_options
@ha_command
def release(settings: HaSettings, operator: str | None, reason: str) -> None:
    """Resume elections after `recover --strategy manual-reconcile`. The exit codes are those of recover."""
    _order(settings, {"strategy": "release", "operator": _named(operator), "reason": reason})


def _order(settings: HaSettings, body: dict[str, Any]) -> None:
    path, headers = "/v1/ha/split-brain/recover", {"idempotency-key": secrets.token_hex(16)}
    said = settings.run(lambda client: client.call_any("POST", path, body, headers=headers, timeout_s=ACTION_TIMEOUT_S))
    if settings.output != "table":
        emit(said, settings.output)
        return
    for action in said["actions"]:
        click.echo(action)
    _print_findings(said["findings"])
    if said["leader_id"]:
        click.echo(f"{said['leader_id']} leads with epoch {said['epoch']}")
    else:
        errors.say("there is no leader", color="yellow")
