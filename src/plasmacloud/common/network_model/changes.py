"""Atomic topology changes, with automatic rollback of changes that could lock users out.

Such a change is first applied as a *trial*: a key on a lease that is never renewed. The store therefore rolls it back
by itself, even if the client has died.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, delete, mod_revision, put, still_unknown
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.addresses import ATTEMPTS, back_off, unchanged
from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError, UnknownName
from plasmacloud.common.network_model.lockout import lockouts
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import KINDS, Topology, differences
from plasmacloud.common.network_model.validation import checked, members_named

TRIAL_S: Final = 60
MAX_BYTES: Final = 1 << 20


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
    client: Client, edit: Callable[[Topology], Topology], *, trial_s: int = TRIAL_S, dry_run: bool = False
) -> Change:
    """Apply ``edit`` to the topology. It may be called more than once.

    With ``trial_s=0`` the change needs no confirmation. Raises `NetworkError`.
    """
    for attempt in range(ATTEMPTS):
        await back_off(attempt)
        state = await read_state(client)
        if state.on_trial:
            raise NetworkError("the last change is unconfirmed", hint="run `plasma network confirm` or `revert`")
        wanted = checked(state, edit(state.topology))
        if len(value := msgspec.json.encode(wanted)) > MAX_BYTES:
            raise InvalidNetwork(f"the network topology exceeds the size limit of {MAX_BYTES >> 20} MiB")
        after = NetworkState(state.view, wanted)
        made = Change(differences(state.topology, wanted), lockouts(state, after), [*_remarks(state.topology, after)])
        if dry_run or not made.differences:
            return made
        tried = bool(made.lockouts and trial_s)
        key, lease = (records.TRIAL, (await client.lease_grant(trial_s)).id) if tried else (records.TOPOLOGY, 0)
        if revision := await _write(client, unchanged(state).then(put(key, value, lease=lease)), key, value):
            return msgspec.structs.replace(made, revision=revision, trial_s=trial_s if tried else 0)
    raise NetworkError("the network change kept conflicting with concurrent changes", hint="try again")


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
            elif kind == "port":
                port = after.members[name]
                yield f"{name} is interface {port.interface} on {it.host}; configure it with {port.mac}, {port.address}"


async def end_trial(client: Client, *, keep: bool) -> Change:
    """Confirm or roll back the pending change. Raises `NetworkError` if there is none."""
    state = await read_state(client, records.TOPOLOGY, records.TRIAL)
    if state.on_trial:
        dropped, kept = (state.confirmed, state.topology) if keep else (state.topology, state.confirmed)
        txn = Txn().when(mod_revision(records.TRIAL) == state.written_at(records.TRIAL))
        done = await client.txn(txn.then(put(records.TOPOLOGY, msgspec.json.encode(kept)), delete(records.TRIAL)))
        if done.succeeded:
            return Change(differences(dropped, kept), revision=done.header.revision)
    raise NetworkError("no change is awaiting confirmation", hint="an expired change has already been rolled back")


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
    central = msgspec.json.encode(records.Central(state.central.cluster, left))
    txn = Txn().when(same, mod_revision(records.STATUS + name) == 0)
    if not (await client.txn(txn.then(delete(records.HOSTS + name), put(records.CENTRAL, central)))).succeeded:
        raise NetworkError(f"{name} is still alive, or another host is joining", hint="stop its network role and retry")
