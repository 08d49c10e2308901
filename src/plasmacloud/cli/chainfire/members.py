"""`plasma chainfire members` and `plasma chainfire member …`: list and change the cluster membership.

ChainFire reports replication progress, names members before they start, and promotes learners automatically. Against
etcd, the same commands fall back to etcd's membership API.
"""

import shlex
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.address import parse_address
from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.chainfire.member_alarms import Alarms, describe_alarms, find_alarms
from plasmacloud.cli.chainfire.member_versions import describe_version
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, hex_id, print_result, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.operations.task_recording import recording_in_cloud

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClusterView, Member, MemberList, MemberProgress, RequestRefused

_JOIN_HELP = """\b
A new member joins in three steps, without interrupting writes:
  1. plasma chainfire member add n4 10.0.0.4:2380
     Registers the member and returns at once. The member is a learner: it does
     not count toward the quorum and blocks nothing if it never starts.
  2. plasma chainfire serve --name n4 --data-dir /var/lib/chainfire
       --listen-peer 10.0.0.4:2380 --listen-client 10.0.0.4:2379
       --join 10.0.0.1:2379
     Run this on the new machine, with an empty data directory.
  3. plasma chainfire members
     Shows its progress. It is promoted to voter once it has caught up.
If a member loses its disk, remove it (or replace it: member add --replace) and
let it join again with an empty directory. Its old ID is never reused.
"""


@click.command(
    epilog=examples(
        "plasma chainfire members",
        "watch plasma chainfire members                             # see a new member catch up",
        "plasma chainfire members -o json | jq '.members[] | select(.active | not)'",
    )
)
@cluster_command
def members(settings: Settings) -> None:
    """List the members with their role, replication progress and last contact.

    \b
    ROLE     voter; learner (replicates but does not vote); joining (a learner
             that is promoted once it has caught up); leaving
    STATE    leader, follows, catches up, snapshot (too far behind for the log),
             silent or never started; followed by the member's alarms
    MATCH    the last log index known to match the leader's log
    LAG      the number of entries it is behind
    CONTACT  the time since the leader last heard from it
    JOIN     a learner's progress, or when it will be removed if it makes none
    PROGRAM  the release of plasmacloud that it runs
    """
    seen, alarms = settings.run(_view_with_alarms)
    if seen is None:
        _show_plain(settings, settings.run(lambda client: client.member_list()))
        return
    if settings.output != "table":
        emit(_view_plain(seen, alarms), settings.output)
        return
    table(_HEADER, [_cells(member, seen, alarms) for member in seen.members])
    for line in describe_alarms(alarms, {member.id: member.name for member in seen.members}):
        errors.say(line, color="red")
    if not seen.from_leader:
        why = "no leader is known" if not seen.leader_id else "the leader is unreachable"
        errors.say(f"{why}, so the members' progress is not shown", color="yellow")
    errors.say(describe_version(seen))
    if seen.joint:
        errors.say("a joint membership change is in progress")
    if seen.election_timeout_s > seen.configured_election_timeout_s:
        errors.say(
            f"slow network or disk: the election timeout is temporarily {format_duration(seen.election_timeout_s)}, "
            f"configured {format_duration(seen.configured_election_timeout_s)}",
            color="yellow",
        )


_HEADER = ["ID", "NAME", "ROLE", "STATE", "MATCH", "LAG", "CONTACT", "JOIN", "PROGRAM", "PEERS", "CLIENTS"]


async def _view(client: "Client") -> "ClusterView | None":
    """Return the members with their progress, or None if the server (etcd) does not implement the call."""
    from plasmacloud.client import RequestRefused

    try:
        return await client.cluster_view()
    except RequestRefused as refused:
        if _no_such_call(refused):
            return None
        raise


async def _view_with_alarms(client: "Client") -> "tuple[ClusterView | None, Alarms]":
    seen = await _view(client)
    return seen, {} if seen is None else await find_alarms(client)


def _no_such_call(refused: "RequestRefused") -> bool:
    from plasmacloud.rpc.status import StatusCode

    return refused.code is StatusCode.UNIMPLEMENTED


def _cells(member: "MemberProgress", seen: "ClusterView", alarms: Alarms) -> list[object]:
    known = seen.from_leader
    contact = "-" if member.last_contact_s is None or member.state == "leader" else _time(member.last_contact_s)
    return [
        hex_id(member.id),
        member.name or "-",
        _role(member),
        ", ".join([_state(member, seen), *alarms.get(member.id, ())]),
        member.match if known else "-",
        member.lag_entries if known else "-",
        contact,
        _join(member),
        member.program or "-",
        ",".join(_bare(url) for url in member.peer_urls),
        ",".join(_bare(url) for url in member.client_urls) or "-",
    ]


def _role(member: "MemberProgress") -> str:
    return "joining" if member.role == "learner" and member.promote else member.role


def _state(member: "MemberProgress", seen: "ClusterView") -> str:
    if member.id == seen.leader_id:
        return "leader"
    if not seen.from_leader:
        return "unknown" if member.started else "never started"
    if not member.active:
        return "silent" if member.started or member.match else "never started"
    return {"replicate": "follows", "probe": "catches up"}.get(member.state, member.state)


def _join(member: "MemberProgress") -> str:
    join = member.join
    if join is None:
        return "-"
    parts = []
    if member.match or join.percent:
        parts.append(f"{join.percent}%")
    if member.active and member.lag_entries and member.lag_bytes:
        parts.append(f"{format_size(member.lag_bytes)} left")
    if member.active and join.eta_s:
        parts.append(f"about {_time(join.eta_s)}")
    if member.promote and join.rounds_done:
        parts.append(f"check {join.rounds_done} of {join.rounds_needed}")
    if join.expires_in_s is not None and not member.active:
        parts.append(f"removed in {_time(join.expires_in_s)} unless it connects")
    return ", ".join(parts) or "-"


def _time(seconds: float) -> str:
    """Format seconds for a table, with at most one decimal."""
    return format_duration(seconds) if seconds >= 60 else f"{seconds:.1f}s"


def _bare(url: str) -> str:
    return url.rpartition("://")[2]


def _view_plain(seen: "ClusterView", alarms: Alarms) -> dict[str, Any]:
    return {
        "cluster_id": hex_id(seen.cluster_id),
        "leader_id": hex_id(seen.leader_id) if seen.leader_id else None,
        "raft_term": seen.raft_term,
        "last_index": seen.last_index,
        "commit_index": seen.commit_index,
        "from_leader": seen.from_leader,
        "joint": seen.joint,
        "election_timeout_s": seen.election_timeout_s,
        "configured_election_timeout_s": seen.configured_election_timeout_s,
        "cluster_version": seen.cluster_version,
        "members": [
            {**_progress_plain(member, seen), "alarms": list(alarms.get(member.id, ()))} for member in seen.members
        ],
    }


def _progress_plain(member: "MemberProgress", seen: "ClusterView") -> dict[str, Any]:
    known = seen.from_leader
    join = member.join
    return {
        "id": hex_id(member.id),
        "name": member.name,
        "is_learner": member.role == "learner",
        "peer_urls": list(member.peer_urls),
        "client_urls": list(member.client_urls),
        "role": _role(member),
        "state": _state(member, seen),
        "started": member.started,
        "active": member.active if known else None,
        "match_index": member.match if known else None,
        "lag_entries": member.lag_entries if known else None,
        "lag_bytes": member.lag_bytes if known else None,
        "last_contact_s": member.last_contact_s,
        "promote": member.promote,
        "replaces": hex_id(member.replaces) if member.replaces else None,
        "program": member.program or None,
        "accepts_cluster_version": member.accepts_version,
        "join": None
        if join is None
        else {
            "percent": join.percent,
            "entries_per_second": round(join.entries_per_second, 1),
            "eta_s": join.eta_s,
            "rounds_done": join.rounds_done,
            "rounds_needed": join.rounds_needed,
            "expires_in_s": join.expires_in_s,
        },
    }


def _show_plain(settings: Settings, found: "MemberList") -> None:
    """Print the member list of an etcd cluster."""
    if settings.output != "table":
        emit(
            {"cluster_id": hex_id(found.header.cluster_id), "members": [_plain(m) for m in found.members]},
            settings.output,
        )
        return
    table(
        ["ID", "NAME", "ROLE", "PEERS", "CLIENTS"],
        [
            [
                hex_id(member.id),
                member.name or "(never started)",
                "learner" if member.is_learner else "voter",
                ",".join(_bare(url) for url in member.peer_urls),
                ",".join(_bare(url) for url in member.client_urls) or "-",
            ]
            for member in found.members
        ],
    )


def _plain(member: "Member") -> dict[str, Any]:
    return {
        "id": hex_id(member.id),
        "name": member.name,
        "is_learner": member.is_learner,
        "peer_urls": list(member.peer_urls),
        "client_urls": list(member.client_urls),
    }


# -- changes -------------------------------------------------------------------------------------------------------


@click.group(epilog=_JOIN_HELP)
def member() -> None:
    """Add, remove, move and promote members.

    Changes are made one at a time. One that would leave the cluster without a working quorum is refused.
    """


@member.command(
    epilog=_JOIN_HELP
    + "\n"
    + examples(
        "plasma chainfire member add n4 10.0.0.4:2380",
        "plasma chainfire member add reader 10.0.0.9:2380 --learner",
        "plasma chainfire member add n3b 10.0.0.13:2380 --replace n3",
    )
)
@click.argument("name")
@click.argument("address", metavar="HOST:PORT")
@option("--learner", is_flag=True, help="Keep the member a learner until `member promote`.")
@option("--replace", metavar="MEMBER", help="Replace this member (name or ID) once the new one has caught up.")
@cluster_command
def add(settings: Settings, name: str, address: str, learner: bool, replace: str | None) -> None:
    """Add the member NAME, which other members will reach at HOST:PORT (its --listen-peer)."""
    peer = parse_address(address, what="HOST:PORT")
    if learner and replace:
        raise click.UsageError("--learner and --replace are mutually exclusive: a replacement becomes a voter")
    shown, endpoints = settings.run(lambda client: _add(client, name, peer.url, learner, replace))
    if settings.output != "table":
        emit(shown, settings.output)
        return
    voting = "a voter" if not shown["is_learner"] else "a learner" if learner else "a learner for now"
    click.echo(f"member {name} ({shown['id']}) added as {voting}. Start it on its machine with an empty directory:")
    tls = " --tls DIR --client-auth" if settings.tls else ""
    words = ["plasma", "chainfire", "serve", "--name", name, "--data-dir", name, "--listen-peer", str(peer)]
    click.echo(f"  {shlex.join([*words, '--join', endpoints[0]])}{tls}")
    if not learner and shown["is_learner"]:
        click.echo("It is promoted to voter automatically once it has caught up; see `plasma chainfire members`.")


async def _add(
    client: "Client", name: str, url: str, learner: bool, replace: str | None
) -> tuple[dict[str, Any], tuple[str, ...]]:
    from plasmacloud.client import RequestRefused

    replaces = (await _find(client, replace)).id if replace else 0
    try:
        added = await client.add_member([url], name=name, learner=learner, replaces=replaces)
        shown = {
            "id": hex_id(added.id),
            "name": added.name,
            "is_learner": added.role == "learner",
            "peer_urls": list(added.peer_urls),
            "promote": added.promote,
            "replaces": hex_id(added.replaces) if added.replaces else None,
        }
    except RequestRefused as refused:
        if not _no_such_call(refused):
            raise
        if replaces:
            raise click.UsageError(
                "--replace needs ChainFire; with etcd, remove the old member, then add the new one"
            ) from None
        plain = (await client.member_add([url], learner=learner)).member
        shown = {**_plain(plain), "name": name}
    return shown, client.endpoints


@member.command(epilog=examples("plasma chainfire member remove n3", "plasma chainfire member remove 8e9e05c52164694d"))
@click.argument("who", metavar="MEMBER")
@cluster_command
def remove(settings: Settings, who: str) -> None:
    """Permanently remove MEMBER (name or ID).

    The member is notified and stops. To bring it back, add it again and start it with an empty data directory.
    """

    async def work(client: "Client") -> "Member":
        found = await _find(client, who)
        await client.member_remove(found.id)
        return found

    _done(settings, settings.run(work), "removed")


@member.command(epilog=examples("plasma chainfire member rebuild n3"))
@click.argument("who", metavar="MEMBER")
@cluster_command
def rebuild(settings: Settings, who: str) -> None:
    """Replace the data of MEMBER (name or ID) with a copy from the leader.

    Use this for a member with the CORRUPT alarm. The member must be running, and keeps its ID and addresses. It serves
    clients again once it has received the data.
    """

    async def work(client: "Client") -> "Member":
        found = await _find(client, who)
        if not found.client_urls:
            raise click.UsageError(f"member {who} has never started, so it has no data to rebuild")
        async with recording_in_cloud(client, "start-rebuild", found.name, "cluster") as task:
            await client.rebuild_member(found.client_urls[0])
            task.result = "the rebuild has begun; follow it with `plasma chainfire members`"
        return found

    _done(settings, settings.run(work), "is being rebuilt from the leader; see `plasma chainfire members`")


@member.command(epilog=examples("plasma chainfire member update n2 10.0.7.2:2380"))
@click.argument("who", metavar="MEMBER")
@click.argument("addresses", metavar="HOST:PORT…", nargs=-1, required=True)
@cluster_command
def update(settings: Settings, who: str, addresses: tuple[str, ...]) -> None:
    """Change the peer address of MEMBER (name or ID) to HOST:PORT."""
    urls = [parse_address(address, what="HOST:PORT").url for address in addresses]

    async def work(client: "Client") -> "Member":
        found = await _find(client, who)
        after = (await client.member_update(found.id, urls)).members
        return next(member for member in after if member.id == found.id)

    _done(settings, settings.run(work), "updated")


@member.command(epilog=examples("plasma chainfire member promote reader"))
@click.argument("who", metavar="MEMBER")
@cluster_command
def promote(settings: Settings, who: str) -> None:
    """Promote the learner MEMBER (name or ID) to voter. Refused until it has caught up."""

    async def work(client: "Client") -> "Member":
        found = await _find(client, who)
        after = (await client.member_promote(found.id)).members
        return next(member for member in after if member.id == found.id)

    _done(settings, settings.run(work), "promoted")


def _done(settings: Settings, changed: "Member", what: str) -> None:
    text = f"member {changed.name or '(never started)'} ({hex_id(changed.id)}) {what}"
    print_result(_plain(changed), settings.output, text)


async def _find(client: "Client", who: str) -> "Member":
    """Find a member by name or ID. Unlike etcd, ChainFire also knows the names of members that never started."""
    from plasmacloud.client import Member

    seen = await _view(client)
    if seen is None:
        found = list((await client.member_list()).members)
    else:
        found = [Member(m.id, m.name, m.peer_urls, m.client_urls, m.role == "learner") for m in seen.members]
    return pick(found, who)


def pick(found: "list[Member]", who: str) -> "Member":
    """Return the only member with this name or ID, or raise a usage error that lists the members."""
    chosen = [member for member in found if who in (member.name, hex_id(member.id))]
    if len(chosen) != 1:
        names = ", ".join(f"{member.name or '(never started)'} ({hex_id(member.id)})" for member in found)
        problem = "more than one member is named" if chosen else "there is no member"
        raise click.UsageError(f"{problem} {who!r}; the members are {names}")
    return chosen[0]
