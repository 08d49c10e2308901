"""`plasma chainfire recover`: create a new cluster from one surviving member after a permanent loss of quorum."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.confirmation import yes_option
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import EXISTING_FOLDER, address_option, option
from plasmacloud.cli.common.output import emit, print_result
from plasmacloud.cli.common.settings import DEFAULT_ENDPOINTS, Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.chainfire.peer_check import PeerStatus
    from plasmacloud.chainfire.recovery import Findings, RecoveryPlan, Survivor


@click.command(
    epilog=examples(
        "plasma chainfire recover --data-dir /var/lib/chainfire --dry-run",
        "plasma chainfire recover --data-dir /var/lib/chainfire",
        "plasma chainfire recover --data-dir /var/lib/chainfire --yes -o json",
    )
)
@option(
    "--data-dir",
    required=True,
    type=EXISTING_FOLDER,
    help="The data directory of the surviving member. Choose the one with the highest last index.",
)
@option("--name", help="New name for the member. [default: unchanged]")
@address_option("--listen-peer", help="New peer address. [default: unchanged]")
@address_option(
    "--listen-client", help="Client address to use in the printed commands. [default: the advertised address]"
)
@option(
    "--bump-revision",
    type=click.IntRange(0, 1 << 50),
    metavar="N",
    help="Skip N revisions and compact the history, so that watchers that have seen lost writes are told to reread. "
    "0 keeps the history and reuses revisions. [default: 1000000000]",
)
@option("--dry-run", is_flag=True, help="Only show the member's state and what would be done.")
@yes_option
@option("--force", is_flag=True, help="Recover even if enough members answer to form a quorum.")
@cluster_command
def recover(
    settings: Settings,
    data_dir: Path,
    name: str | None,
    listen_peer: str | None,
    listen_client: str | None,
    dry_run: bool,
    yes: bool,
    force: bool,
    bump_revision: int | None = None,
) -> None:
    """Turn the stopped member in --data-dir into a new single-member cluster, keeping everything in its log.

    Use this only after a permanent loss of quorum; if a majority can be restarted, restart it instead. The other
    members are probed first, and nothing is changed if enough of them answer to form a quorum with this one.

    The new cluster has a new ID, so members of the old one can never connect to it. Run this on ONE survivor:
    `--dry-run` shows each survivor's last index, and the one with the highest has the most data. The old log and state
    are kept until the next successful start.
    """
    from plasmacloud.chainfire.recovery import RECOVERY_BUMP, finish, grow_commands, open_survivor

    with open_survivor(data_dir) as survivor:
        if survivor is None:
            _report_finished(settings, data_dir)
            return
        findings = survivor.findings
        plan = survivor.plan(name=name, peer=listen_peer)
        others = [] if findings.alone_already else _ask_others(settings, survivor)
        listen_client = listen_client or plan.client or DEFAULT_ENDPOINTS
        commands = grow_commands(plan, data_dir, findings.vanish, listen_client, settings.tls)
        if settings.output == "table":
            _show(findings, plan, others, dry_run)
        refusal = _majority_lives(survivor, others)
        if dry_run or findings.alone_already:
            if settings.output != "table":
                emit(_plain(findings, plan, others, commands, done=False), settings.output)
            elif findings.alone_already:
                errors.say("this is already a single-member cluster; nothing was changed, just start it", color="green")
            elif refusal is not None:
                errors.say(f"without --dry-run this would be refused: {refusal}", color="red")
            return
        if refusal is not None and not force:
            raise refusal
        if not yes:
            _ask(findings)
        outcome = survivor.build(plan, bump_revision=RECOVERY_BUMP if bump_revision is None else bump_revision)
    finish(data_dir)
    if settings.output != "table":
        body = _plain(findings, plan, others, commands, done=True)
        body["kept_aside"] = list(outcome.kept_aside)
        body["index"], body["recovered_revision"] = outcome.index, outcome.revision
        emit(body, settings.output)
        return
    errors.say(f"done: cluster {outcome.cluster_id}, index {outcome.index}, revision {outcome.revision}", color="green")
    click.echo(f"Old data kept until the next successful start: {', '.join(outcome.kept_aside)}")
    click.echo("\nStart the member, then add the others one at a time:")
    for command in commands:
        click.echo(f"  {command}")
    if plan.tls:
        click.echo("DIR is the member's certificate directory. Omit --client-auth if clients use no certificates.")


def _ask_others(settings: Settings, survivor: "Survivor") -> "list[PeerStatus]":
    from plasmacloud.chainfire.peer_check import probe_peers

    own = survivor.owner.identity
    members = sorted((m for m in survivor.members if m.id != own.member_id), key=lambda member: member.name)
    return settings.run(lambda client: probe_peers(client, members, own.cluster_id))


def _majority_lives(survivor: "Survivor", others: "list[PeerStatus]") -> ConfigError | None:
    """Return the error to raise if a quorum is still reachable, otherwise None."""
    alive = [other for other in others if other.alive]
    if survivor.findings.alone_already or not alive or not survivor.could_lead_with([other.id for other in alive]):
        return None
    answering = ", ".join(sorted(other.name for other in alive))
    return ConfigError(
        f"the majority is not lost: {answering} answered, and with {survivor.owner.name} that is a majority",
        hint=f"start {survivor.owner.name} normally and the cluster will resume with all its data; "
        "if those addresses no longer belong to this cluster, repeat with --force",
    )


def _ask(findings: "Findings") -> None:
    if not sys.stdin.isatty():
        raise ConfigError(
            "cannot ask for confirmation: standard input is not a terminal", hint="use --yes or --dry-run"
        )
    answer = click.prompt(
        f"\nType the name of the member ({findings.name}) to continue", default="", show_default=False
    )
    if answer != findings.name:
        errors.say("nothing was changed")
        click.get_current_context().exit(ExitCode.FAILED)


def _report_finished(settings: Settings, data_dir: Path) -> None:
    """Report that an earlier recovery, interrupted after its commit point, has now been completed."""
    from plasmacloud.chainfire.recovery import read_owner

    owner = read_owner(data_dir)
    result = {"done": True, "finished_earlier": True, "cluster_id": owner.cluster_id, "member_id": owner.member_id}
    text = f"Completed an interrupted recovery: {owner.name} is now in cluster {owner.cluster_id}."
    print_result(result, settings.output, text)


def _show(findings: "Findings", plan: "RecoveryPlan", others: "list[PeerStatus]", dry_run: bool) -> None:
    rows = [
        ("data directory", findings.data_dir),
        ("member", f"{findings.remains}, of cluster {findings.cluster_id}"),
        ("last log entry", f"index {findings.last_index}, term {findings.last_term}"),
        ("known to be committed", f"index {findings.commit_index}"),
        ("checkpoint revision", f"{findings.revision} at index {findings.applied_index}, the log is applied on top"),
        ("log last written", findings.last_write),
        ("members to remove", ", ".join(findings.vanish) or "none"),
        *(("probed " + other.name, other.found) for other in others),
        (
            "new cluster",
            f"{plan.cluster.cluster_id:x}, member {plan.name} ({plan.identity.member_id:x}) at {plan.peer}",
        ),
    ]
    width = max(len(label) for label, _ in rows)
    for label, value in rows:
        click.echo(f"{label.rjust(width)}  {value}")
    click.echo()
    for line in _warnings(findings):
        errors.say(line, color="yellow")
    if dry_run:
        errors.say("dry run: nothing was changed")


def _warnings(findings: "Findings") -> list[str]:
    """Return the warnings that the operator must see before confirming."""
    lines = []
    if findings.uncertain_entries:
        lines.append(
            f"{findings.uncertain_entries} entries after index {findings.commit_index} "
            f"({findings.uncertain_with_writes} with commands) may or may not have been acknowledged; they are kept"
        )
    if findings.torn_bytes:
        lines.append(f"{findings.torn_bytes} bytes at the end of the log are an unfinished write and are dropped")
    if findings.vanish:
        lines.append(
            f"writes after index {findings.last_index} that the lost members acknowledged without this one are lost; "
            "their number cannot be determined from this member"
        )
    return lines


def _plain(
    findings: "Findings", plan: "RecoveryPlan", others: "list[PeerStatus]", commands: list[str], *, done: bool
) -> dict[str, Any]:
    from msgspec.structs import asdict

    return {
        "done": done,
        "found": asdict(findings),
        "warnings": _warnings(findings),
        "others": [
            {"id": f"{other.id:x}", "name": other.name, "alive": other.alive, "found": other.found} for other in others
        ],
        "new_cluster": {
            "cluster_id": f"{plan.cluster.cluster_id:x}",
            "member_id": f"{plan.identity.member_id:x}",
            "name": plan.name,
            "peer": plan.peer,
            "cluster_token": plan.token,
        },
        "commands": commands,
    }
