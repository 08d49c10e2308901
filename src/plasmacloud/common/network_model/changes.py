"""Atomic topology changes, with a rollback on request for changes that could lock users out.

A change stays unless its author asks for a *trial*, which is a key on a lease that is never renewed. The store rolls
a trial back by itself, even if the client has died. Each project has its own trial, so it never holds up another.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, delete, mod_revision, put, still_unknown
from plasmacloud.common.audit import deferred
from plasmacloud.common.audit.details import shortened
from plasmacloud.common.audit.entries import AuditOutcome, Event
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.addresses import ATTEMPTS, back_off, unchanged
from plasmacloud.common.network_model.dual_stack import routed_prefixes
from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError, UnknownName
from plasmacloud.common.network_model.exposure import check_exposure
from plasmacloud.common.network_model.incarnations import INCARNATIONS, Incarnations, incarnations_in
from plasmacloud.common.network_model.lockout import lockouts
from plasmacloud.common.network_model.projects import check_share, check_size, uplink_addresses, with_full_references
from plasmacloud.common.network_model.references import forget_vacated, without_members
from plasmacloud.common.network_model.state import NetworkState, read_state, trial_key
from plasmacloud.common.network_model.topology import KINDS, Topology, differences
from plasmacloud.common.network_model.validation import checked, members_named
from plasmacloud.common.tasks.changes import note_change
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.project_limits import (
    LIMITS,
    ProjectError,
    claim,
    keys_of,
    limits_in,
    withdraw_networks,
)
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.identity.request_notes import current_notes

MAX_BYTES: Final = 1 << 20
_NOTED: Final = 40
"""The number of resources that one change names in the task history."""


class Change(msgspec.Struct, frozen=True):
    """The result of a change.

    ``revision`` is 0 if nothing was written. Unless confirmed, the change is rolled back after ``trial_s`` seconds.
    """

    differences: list[str]
    lockouts: list[str] = []
    remarks: list[str] = []
    revision: int = 0
    trial_s: int = 0


async def change(
    client: Client,
    edit: Callable[[Topology], Topology],
    *,
    trial_s: int = 0,
    dry_run: bool = False,
    actor: Actor = UNRESTRICTED,
    also: Txn | Callable[[Mapping[str, Incarnations]], Txn] | None = None,
) -> Change:
    """Apply ``edit`` to the resources that the actor may see. It may be called more than once.

    With ``trial_s``, a change that blocks SSH needs a confirmation. The conditions and writes of ``also`` join the
    transaction. If it is a function, it receives the new `Incarnations` of each changed project.
    Raises `NetworkError`, or a `Problem` if the actor may not change one of the resources.
    """
    current_notes().dry_run = dry_run
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        state = await read_state(client)
        wanted, projects = _edited(state, edit, actor)
        if set(projects) & set(state.trials):
            raise NetworkError("the last change is unconfirmed", hint="run `plasma network confirm` or `revert`")
        wanted, made = await asyncio.to_thread(_evaluate, state, wanted)
        txn, tried = unchanged(state), bool(made.lockouts and trial_s)
        if trial_s and made.differences and not tried:
            made = msgspec.structs.replace(made, remarks=[*made.remarks, "no trial: the change blocks no SSH access"])
        incarnations, recording = await _incarnations(client, state.topology, wanted, projects, on_trial=tried)
        extra = also(incarnations) if callable(also) else also or Txn()
        claims = [await _claim(client, state, wanted, project, actor) for project in projects]
        check_exposure(state.topology, wanted)
        for part in [*claims, await _withdrawals(client, state.topology, wanted), recording, extra]:
            txn = txn.when(*part.compares).then(*part.success)
        current_notes().details = "; ".join(made.differences)
        if dry_run or not (made.differences or also):
            note_change("network", "", "network", "")
            return made
        if tried:
            lease, txn = (await client.lease_grant(trial_s)).id, txn.then(put(records.ALLOCATION, b""))
            values = {trial_key(project): msgspec.json.encode(wanted.of_project(project)) for project in projects}
            if await deferred.is_possible(client):
                events = {project: _rollback_event(state, wanted, project, trial_s) for project in projects}
                txn = txn.then(*(deferred.defer(lease, project, event) for project, event in events.items()))
        else:
            txn = txn.then(*forget_vacated(state, wanted).success)
            lease, values = (
                0,
                {records.TOPOLOGY: msgspec.json.encode(_with_projects(state.confirmed, projects, wanted))},
            )
        txn = txn.then(*(put(key, value, lease=lease) for key, value in values.items()))
        if revision := await _write(client, txn, *values.popitem()):
            _note_differences(made.differences, on_trial=tried)
            return msgspec.structs.replace(made, revision=revision, trial_s=trial_s if tried else 0)
    raise NetworkError("the network change kept conflicting with concurrent changes", hint="try again")


def _note_differences(lines: list[str], *, on_trial: bool) -> None:
    """Give each changed resource an entry in the task history, which the members of its project see."""
    for line in lines[:_NOTED]:
        kind, _, rest = line.partition(" ")
        name, _, what = rest.partition(": ")
        note_change("network", name, "network", f"{what} the {kind}{', on trial' * on_trial}")
    if len(lines) > _NOTED:
        note_change("network", "topology", "cluster", f"changed {len(lines) - _NOTED} more resources")


def _rollback_event(state: NetworkState, wanted: Topology, project: str, trial_s: int) -> Event:
    """Return the audit event for the expiry of a project's trial."""
    return Event(
        at_s=time.time() + trial_s,
        service="store",
        who="",
        what=f"roll back the network change in {project}",
        outcome=AuditOutcome.DONE,
        why=f"it was not confirmed within {trial_s} s",
        details=shortened("; ".join(differences(wanted.of_project(project), state.topology.of_project(project)))),
    )


def _evaluate(state: NetworkState, wanted: Topology) -> tuple[Topology, Change]:
    """Validate a topology and describe its effects. This runs in a thread, so that other requests are served."""
    wanted = checked(state, wanted)
    check_total_size(wanted)
    after = NetworkState(state.view, wanted)
    return wanted, Change(
        differences(state.topology, wanted), lockouts(state, after), [*_remarks(state.topology, after)]
    )


def check_total_size(topology: Topology) -> None:
    """Raise `InvalidNetwork` if a topology is too large for its record."""
    if len(msgspec.json.encode(topology)) > MAX_BYTES:
        raise InvalidNetwork(f"the network topology exceeds the size limit of {MAX_BYTES >> 20} MiB")


def _edited(state: NetworkState, edit: Callable[[Topology], Topology], actor: Actor) -> tuple[Topology, list[str]]:
    """Return the whole topology after an authorised edit, and the projects whose resources have changed."""
    seen = state.topology.only(lambda name: actor.may("network.read", name))
    edited = edit(seen)
    check_total_size(edited)
    for project in edited.projects - {DEFAULT_PROJECT}:
        check_size(project, seen.of_project(project), edited.of_project(project))
    edited, projects = with_full_references(edited), set[str]()
    edited = without_members(edited, seen.port.keys() - edited.port.keys() - state.vms.keys())
    for kind in KINDS:
        for name in seen.of(kind) | edited.of(kind):
            if seen.of(kind).get(name) != edited.of(kind).get(name):
                actor.require("network.change", name)
                actor.require("network.read", name)
                if kind == "port" and name in edited.port and edited.port[name].host:
                    actor.require_in("network.change", EVERYWHERE)  # This port is an interface of a host.
                projects.add(project_of(name))
    hidden = state.topology.only(lambda name: not actor.may("network.read", name))
    return hidden.with_all(edited), sorted(projects)


async def _claim(client: Client, state: NetworkState, wanted: Topology, project: str, actor: Actor) -> Txn:
    """Check a project's part of a change against its limits, and return what the transaction needs for that."""
    before, after = state.topology.of_project(project), wanted.of_project(project)
    takes_ipv4 = project == DEFAULT_PROJECT and uplink_addresses(after) - uplink_addresses(before)
    if takes_ipv4 or routed_prefixes(after) - routed_prefixes(before):  # No limit of a project covers these.
        actor.require_in("network.change", EVERYWHERE)
    if project == DEFAULT_PROJECT or after == Topology():
        return Txn()
    view = (await read_state(client, *keys_of(project))).view
    try:
        check_share(project, before, after, limits_in(view, project))
    except ProjectError as error:
        raise NetworkError(str(error), hint=error.hint) from error
    return claim(view, project, exclusive=False)


async def _incarnations(
    client: Client, before: Topology, after: Topology, projects: list[str], *, on_trial: bool
) -> tuple[dict[str, Incarnations], Txn]:
    """Return the projects' new records and their writes, which the comparison of the topology also guards."""
    view, updated, txn = (await read_state(client, INCARNATIONS)).view, {}, Txn()
    for project in projects:
        stored = incarnations_in(view, project)
        updated[project] = stored.after_change(before.of_project(project), after.of_project(project), on_trial=on_trial)
        if updated[project] != stored:
            txn = txn.then(put(INCARNATIONS + project, rewrite(view.get(INCARNATIONS + project), updated[project])))
    return updated, txn


async def _withdrawals(client: Client, before: Topology, after: Topology) -> Txn:
    """Return the transaction that ends other projects' access to the networks that a change deletes."""
    if not (deleted := before.network.keys() - after.network.keys()):
        return Txn()
    view = (await read_state(client, LIMITS)).view
    return withdraw_networks(view, lambda network: qualify(network, DEFAULT_PROJECT) in deleted)


def _with_projects(topology: Topology, projects: list[str], source: Topology) -> Topology:
    for project in projects:
        topology = topology.with_project(project, source)
    return topology


def _remarks(before: Topology, after: NetworkState) -> Iterator[str]:
    """Yield notes on effects of a change that the user may not expect."""
    for kind in KINDS:
        for name, it in after.topology.of(kind).items():
            if it == before.of(kind).get(name):
                continue
            if absent := [member for member in members_named(it) if member not in after.members]:
                yield f"{kind} {name}: {', '.join(absent)} does not exist yet; it becomes a member once created"
            if kind == "network" and it.backend == "socket":
                yield f"{name} is a socket network: addresses and DHCP, but no routers, groups, balancers or DNS"
            elif kind == "network" and not after.hosts:
                yield f"{name} is inactive until a host runs `plasma network serve`"
            elif kind == "port" and it.is_shared:
                yield f"the members of {name} may claim {it.address}; for keepalived, their groups must allow vrrp"
            elif kind == "port":
                port = after.members[name]
                yield f"{name} is interface {port.interface} on {it.host}; configure it with {port.mac}, {port.address}"
    yield from _ipv6_remarks(before, after.topology)


def _ipv6_remarks(before: Topology, after: Topology) -> Iterator[str]:
    for name, network in after.network.items():
        if network.subnet6 and name not in after.subnets6:
            if network != before.network.get(name) or name in before.subnets6:
                yield f"{name} has no IPv6 until it is attached to a router"
        elif name in before.subnets6 and before.subnets6[name] != after.subnets6.get(name):
            yield f"the guests on {name} keep their old IPv6 addresses, which no longer work, until they restart"
    added = routed_prefixes(after) - routed_prefixes(before)
    for name, subnet in after.subnets6.items():
        router = after.router[after.router_of(name)]
        if router.outside6 is not None and (router.uplink, subnet) in added:
            yield f"the upstream router needs a route to {subnet} via {router.outside6.ip}"


async def end_trial(client: Client, *, keep: bool, actor: Actor = UNRESTRICTED, project: str | None = None) -> Change:
    """Confirm or roll back a project's pending change. Raises `NetworkError` if there is none.

    Without ``project``, it is the change of the project ``default``, or else the only one that the actor may end.
    """
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        state = await read_state(client, records.TOPOLOGY, records.TRIAL)
        pending = [it for it in state.trials if it == (project or it) and actor.may_in("network.change", it)]
        if not pending:
            hint = "only a change with --trial needs one, and an expired trial has already been rolled back"
            raise NetworkError("no change is awaiting confirmation", hint=hint)
        if len(pending) > 1 and DEFAULT_PROJECT not in pending:
            raise NetworkError(f"the projects {', '.join(pending)} have unconfirmed changes", hint="name the project")
        project = DEFAULT_PROJECT if DEFAULT_PROJECT in pending else pending[0]
        actor.require_in("network.change", project)
        tried = state.confirmed.with_project(project, state.topology)
        dropped, kept = (state.confirmed, tried) if keep else (tried, state.confirmed)
        txn = Txn().when(
            *(mod_revision(key) == state.written_at(key) for key in (trial_key(project), records.TOPOLOGY))
        )
        if await deferred.is_possible(client):
            txn = txn.then(deferred.cancel(state.view[trial_key(project)].lease, project))
        current_notes().details = "; ".join(differences(dropped, kept))
        done = await client.txn(txn.then(put(records.TOPOLOGY, msgspec.json.encode(kept)), delete(trial_key(project))))
        if done.succeeded:
            return Change(differences(dropped, kept), revision=done.header.revision)
    raise NetworkError("the network change kept conflicting with concurrent changes", hint="try again")


async def _write(client: Client, txn: Txn, key: str, value: bytes) -> int:
    """Commit ``txn`` and return its revision, or 0 on a conflict."""
    try:
        done = await client.txn(txn)
    except OutcomeUnknown as unknown:
        with still_unknown(unknown):  # safe to retry: at most one of the two attempts can succeed
            await client.txn(txn)
            there = (await client.get(key)).kvs
        if not there or there[0].value != value:
            raise
        return there[0].mod_revision
    return done.header.revision if done.succeeded else 0


async def hosts_behind(client: Client, revision: int, within_s: float) -> list[str]:
    """Wait until all live hosts have applied ``revision``. Return the hosts that have not, including dead ones."""
    behind = ["any host"]
    with contextlib.suppress(TimeoutError, ClientError):  # the change is stored even if the wait fails
        async with client.mirror([records.HOSTS, records.STATUS]) as mirror, asyncio.timeout(within_s):
            while True:
                state = NetworkState(mirror.view)
                done = {name for name, status in state.statuses.items() if status.revision >= revision}
                behind = sorted(state.hosts.keys() - done)
                if done == state.statuses.keys():
                    break
                await mirror.changed(mirror.revision)
    return behind


async def remove_host(client: Client, name: str) -> None:
    """Remove a host permanently; another host takes over its OVN database replicas. Raises `NetworkError`."""
    state = await read_state(client, records.PREFIX)
    if name not in state.hosts:
        raise UnknownName("OVN host", name, state.hosts)
    left = {each: voter for each, voter in state.central.voters.items() if each != name}
    same = mod_revision(records.CENTRAL) == state.written_at(records.CENTRAL)
    central = rewrite(state.view.get(records.CENTRAL), records.Central(state.central.cluster, left))
    txn = Txn().when(same, mod_revision(records.STATUS + name) == 0)
    if not (await client.txn(txn.then(delete(records.HOSTS + name), put(records.CENTRAL, central)))).succeeded:
        raise NetworkError(f"{name} is still alive, or another host is joining", hint="stop its network role and retry")
