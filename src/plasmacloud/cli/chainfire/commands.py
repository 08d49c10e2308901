"""`plasma chainfire`: run a member (`serve`) and administer a cluster."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.units import format_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, hex_id, print_result, table
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client, ClientError, Member, Status

_Row = dict[str, Any]


@click.group(
    cls=LazyGroup,
    lazy={
        "serve": Lazy("plasmacloud.cli.chainfire.serve:serve", "Run one member of the key-value store."),
        "members": Lazy("plasmacloud.cli.chainfire.members:members", "List the members and their progress."),
        "member": Lazy("plasmacloud.cli.chainfire.members:member", "Add, remove, move and promote members."),
        "auth": Lazy("plasmacloud.cli.chainfire.auth:auth", "Enable or disable authentication."),
        "user": Lazy("plasmacloud.cli.chainfire.user:user", "Manage users."),
        "role": Lazy("plasmacloud.cli.chainfire.role:role", "Manage roles and their permissions."),
        "import": Lazy("plasmacloud.cli.chainfire.import_etcd:import_etcd", "Import the keys of an etcd cluster."),
        "snapshot": Lazy("plasmacloud.cli.chainfire.snapshot:snapshot", "Save, check and restore snapshots."),
        "recover": Lazy("plasmacloud.cli.chainfire.recover:recover", "Recover from permanent loss of quorum."),
    },
    epilog=examples(
        "plasma chainfire status",
        "plasma chainfire members",
        "plasma chainfire member add n4 10.0.0.4:2380",
        "plasma chainfire move-leader n2",
    ),
)
def chainfire() -> None:
    """Run and administer the key-value store. The administration commands also work with etcd."""


@chainfire.command(
    epilog=examples(
        "plasma chainfire status",
        "plasma chainfire status --all                              # every member, not only --endpoints",
        "plasma chainfire status -o json | jq '.[] | select(.leader)'",
    )
)
@option("--all", "everybody", is_flag=True, help="Query every member of the cluster.")
@cluster_command
def status(settings: Settings, everybody: bool) -> None:
    """Show the status of each endpoint. Exits with 1 if some endpoints do not answer, and 5 if none does."""
    rows = settings.run(lambda client: _survey(client, everybody))
    if settings.output != "table":
        emit(rows, settings.output)
    else:
        table(["ENDPOINT", *_COLUMNS], map(_cells, rows))
    silent = [row for row in rows if not row["ok"]]
    for row in silent:
        errors.say(f"{row['endpoint']}: {row['error']}", color="red")
    if silent:
        click.get_current_context().exit(ExitCode.UNAVAILABLE if silent == rows else ExitCode.FAILED)


def _role(row: _Row) -> str:
    if row["leader_id"] == "0":
        return "no leader"
    return "leader" if row["leader"] else "learner" if row["is_learner"] else "follower"


_COLUMNS: dict[str, Callable[[_Row], object]] = {
    "ID": lambda row: row["id"],
    "NAME": lambda row: row["name"] or "-",
    "ROLE": _role,
    "VERSION": lambda row: (
        f"plasmacloud {row['plasmacloud_version']}" if row["plasmacloud_version"] else row["version"]
    ),
    "CLUSTER VERSION": lambda row: row["cluster_version"] or "-",
    "DB SIZE": lambda row: format_size(row["db_size_bytes"]),
    "TERM": lambda row: row["raft_term"],
    "INDEX": lambda row: row["raft_index"],
    "APPLIED": lambda row: row["raft_applied_index"],
    "ERRORS": lambda row: ", ".join(row["errors"]) or "-",
}


def _cells(row: _Row) -> list[object]:
    if not row["ok"]:
        return [row["endpoint"], *["-"] * (len(_COLUMNS) - 1), "no answer"]
    return [row["endpoint"], *(cell(row) for cell in _COLUMNS.values())]


def _row(endpoint: str, answer: "Status | ClientError", names: dict[int, str]) -> _Row:
    """Describe an endpoint by its status, or by the error from querying it."""
    if isinstance(answer, Exception):
        return {"endpoint": endpoint, "ok": False, "error": str(answer)}
    return {
        "endpoint": endpoint,
        "ok": True,
        "id": hex_id(answer.header.member_id),
        "name": names.get(answer.header.member_id, ""),
        "version": answer.version,
        "plasmacloud_version": answer.plasmacloud_version,
        "cluster_version": answer.cluster_version or None,
        "db_size_bytes": answer.db_size,
        "db_size_in_use_bytes": answer.db_size_in_use,
        "db_size_quota_bytes": answer.db_size_quota or None,
        "leader": answer.is_leader,
        "leader_id": hex_id(answer.leader),
        "is_learner": answer.is_learner,
        "raft_term": answer.raft_term,
        "raft_index": answer.raft_index,
        "raft_applied_index": answer.applied,
        "revision": answer.header.revision,
        "errors": list(answer.errors),
    }


async def _survey(client: "Client", everybody: bool) -> list[_Row]:
    """Query the endpoints concurrently, taking member names from any available member list."""
    from plasmacloud.client import ClientError

    async def names() -> dict[int, "Member"]:
        try:
            found = await client.member_list(linearizable=False)
        except ClientError:
            return {}
        return {member.id: member for member in found.members}

    async def ask(endpoint: str) -> "Status | ClientError":
        try:
            return await client.status(endpoint)
        except ClientError as error:
            return error

    if everybody:
        known = await names()
        urls = [member.client_urls[0] for member in known.values() if member.client_urls]
        endpoints = [url.partition("://")[2] or url for url in urls] or list(client.endpoints)
        answers = await asyncio.gather(*map(ask, endpoints))
    else:
        endpoints = list(client.endpoints)
        known, answers = await asyncio.gather(names(), asyncio.gather(*map(ask, endpoints)))
    by_id = {member_id: member.name for member_id, member in known.items()}
    return [_row(endpoint, answer, by_id) for endpoint, answer in zip(endpoints, answers, strict=True)]


@chainfire.command(
    "move-leader",
    epilog=examples("plasma chainfire move-leader n2", "plasma chainfire move-leader 8e9e05c52164694d"),
)
@click.argument("target")
@cluster_command
def move_leader(settings: Settings, target: str) -> None:
    """Transfer leadership to the member TARGET (name or ID). Does nothing if it is already the leader."""
    old, new = settings.run(lambda client: _move_leader(client, target))
    text = f"{target} is already the leader" if old == new else f"leadership moved from {hex_id(old)} to {hex_id(new)}"
    print_result({"old_leader": hex_id(old), "leader": hex_id(new)}, settings.output, text)


async def _move_leader(client: "Client", target: str) -> tuple[int, int]:
    """Transfer leadership and return the IDs of the old and the new leader."""
    from plasmacloud.cli.chainfire.members import pick
    from plasmacloud.client import ClientError, Unavailable

    found = (await client.member_list()).members
    chosen = pick(list(found), target)
    places = {url.partition("://")[2] or url for member in found for url in member.client_urls}
    for endpoint in (*client.endpoints, *sorted(places - set(client.endpoints))):
        try:
            said = await client.status(endpoint)
        except ClientError:
            continue
        if not said.is_leader:
            continue
        if said.leader != chosen.id:
            await client.move_leader(chosen.id, endpoint)
        return said.leader, chosen.id
    raise Unavailable("none of the reachable members is the leader", hint="see `plasma chainfire status --all`")
