"""Changing the topology: all of a change or nothing, and on trial if it could lock somebody out.

A trial is a key on a lease that nobody renews. So the store itself takes it back, whoever has died meanwhile.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, delete, mod_revision, put, still_unknown
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.addresses import ATTEMPTS, give_way, unchanged
from plasmacloud.common.network_model.errors import InvalidNetwork, NetworkError, UnknownName
from plasmacloud.common.network_model.lockout import lockouts
from plasmacloud.common.network_model.state import NetworkState, read_state
from plasmacloud.common.network_model.topology import KINDS, Topology, differences
from plasmacloud.common.network_model.validation import checked, members_named

TRIAL_S: Final = 60
MAX_BYTES: Final = 1 << 20


class Change(msgspec.Struct, frozen=True):
    """``revision``: 0 if nothing was written. ``trial_s``: it is taken back then, unless it is confirmed."""

    differences: list[str]
    lockouts: list[str] = []
    remarks: list[str] = []
    revision: int = 0
    trial_s: int = 0


async def change(
    client: Client, edit: Callable[[Topology], Topology], *, trial_s: int = TRIAL_S, dry_run: bool = False
) -> Change:
    """``edit`` may be asked more than once. ``trial_s`` 0: it is confirmed already. Raises `NetworkError`."""
    for attempt in range(ATTEMPTS):
        await give_way(attempt)
        state = await read_state(client)
        if state.on_trial:
            raise NetworkError("the last change is on trial", hint="`plasma network confirm`, or `revert`")
        wanted = checked(state, edit(state.topology))
        if len(value := msgspec.json.encode(wanted)) > MAX_BYTES:
            raise InvalidNetwork(f"all networks and rules together may take {MAX_BYTES >> 20} MiB")
        after = NetworkState(state.view, wanted)
        made = Change(differences(state.topology, wanted), lockouts(state, after), [*_remarks(state.topology, after)])
        if dry_run or not made.differences:
            return made
        tried = bool(made.lockouts and trial_s)
        key, lease = (records.TRIAL, (await client.lease_grant(trial_s)).id) if tried else (records.TOPOLOGY, 0)
        if revision := await _write(client, unchanged(state).then(put(key, value, lease=lease)), key, value):
            return msgspec.structs.replace(made, revision=revision, trial_s=trial_s if tried else 0)
    raise NetworkError("others change the networks all the time", hint="try again")


def _remarks(before: Topology, after: NetworkState) -> Iterator[str]:
    """What its author may not expect of a change."""
    for kind in KINDS:
        for name, it in after.topology.of(kind).items():
            if it == before.of(kind).get(name):
                continue
            if absent := [member for member in members_named(it) if member not in after.members]:
                yield f"{kind} {name}: there is no {', '.join(absent)} yet; it holds for whoever gets that name"
            if kind == "network" and it.backend == "socket":
                yield f"{name} is a socket network: addresses and DHCP, but no routers, groups, balancers or names"
            elif kind == "network" and not after.hosts:
                yield f"{name} waits for hosts that run `plasma network serve`"
            elif kind == "port":
                port = after.members[name]
                yield f"{name} is the interface {port.interface} of {it.host}; behind it: {port.mac}, {port.address}"


async def end_trial(client: Client, *, keep: bool) -> Change:
    """Confirm the change that is on trial, or take it back. Raises `NetworkError`."""
    state = await read_state(client, records.TOPOLOGY, records.TRIAL)
    if state.on_trial:
        dropped, kept = (state.confirmed, state.topology) if keep else (state.topology, state.confirmed)
        txn = Txn().when(mod_revision(records.TRIAL) == state.written_at(records.TRIAL))
        done = await client.txn(txn.then(put(records.TOPOLOGY, msgspec.json.encode(kept)), delete(records.TRIAL)))
        if done.succeeded:
            return Change(differences(dropped, kept), revision=done.header.revision)
    raise NetworkError("no change is on trial", hint="one whose time is over has been taken back")


async def _write(client: Client, txn: Txn, key: str, value: bytes) -> int:
    """The revision; 0: somebody else has been faster."""
    try:
        done = await client.txn(txn)
    except OutcomeUnknown as unknown:
        with still_unknown(unknown):  # once more: at most one of the two can succeed
            await client.txn(txn)
            there = (await client.get(key)).kvs
        if not there or there[0].value != value:
            raise
        return there[0].mod_revision
    return done.header.revision if done.succeeded else 0


async def hosts_behind(client: Client, revision: int, within_s: float) -> list[str]:
    """Wait until all living hosts forward as this revision says. Returns those that do not, and the dead ones."""
    behind = ["any host"]
    with contextlib.suppress(TimeoutError, ClientError):  # the change is made, whatever becomes of the wait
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
    """Forget one that is gone for good; another one takes its part of OVN's databases. Raises `NetworkError`."""
    state = await read_state(client, records.PREFIX)
    if name not in state.hosts:
        raise UnknownName("host with OVN called", name, state.hosts)
    left = {each: voter for each, voter in state.central.voters.items() if each != name}
    same = mod_revision(records.CENTRAL) == state.written_at(records.CENTRAL)
    central = msgspec.json.encode(records.Central(state.central.cluster, left))
    txn = Txn().when(same, mod_revision(records.STATUS + name) == 0)
    if not (await client.txn(txn.then(delete(records.HOSTS + name), put(records.CENTRAL, central)))).succeeded:
        raise NetworkError(f"{name} is alive, or another host is just joining", hint="stop its role, and try again")
