"""Records which machines should run a store member. Each machine then follows its own record; see `local_member`."""

import time

from msgspec.structs import replace

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, Txn, mod_revision
from plasmacloud.cluster import records
from plasmacloud.cluster.join.admission import STORE
from plasmacloud.cluster.leave import leave_store
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.membership.policy import Change, Membership, next_change
from plasmacloud.cluster.records import MachineRecord, StoreAssignment
from plasmacloud.control.record_rewrite import swap_record
from plasmacloud.control.zone_records import read_zones

log = get_logger("cluster")


async def read_membership(client: Client) -> tuple[Membership, int]:
    """Return the membership, and the revision of its machine records. Raises `ClientError`."""
    stored = await client.get(records.MACHINES, prefix=True)
    machines = {it.name: it for it in (records.decode(kv.value, MachineRecord) for kv in stored)}
    members = (await client.member_list()).members
    voters, learners = ([it.name for it in members if it.is_learner == wanted] for wanted in (False, True))
    return Membership(machines, await read_zones(client), voters, learners), stored.header.revision


async def assign(client: Client, change: Change, revision: int) -> bool:
    """Record a change, unless a machine record is newer than ``revision``. Return whether it was recorded."""
    key = records.MACHINES + change.machine
    if (stored := (await client.get(key)).first) is None:
        return False
    machine = records.decode(stored.value, MachineRecord)
    roles = (*[STORE] * change.seat.is_member, *(role for role in machine.roles if role != STORE))
    assigned = replace(machine, roles=roles, store=StoreAssignment(change.seat, time.time_ns()))
    unchanged = Txn().when(mod_revision(records.MACHINES, prefix=True) < revision + 1)
    return await swap_record(client, key, stored, assigned, unchanged)


async def adjust_members(client: Client, name: str) -> None:
    """Make the next automatic change, if the machine ``name`` leads the store. Raises `ClientError`.

    The leadership only avoids duplicate work. The comparison in `assign` keeps two deciders apart.
    """
    if not (await client.get(records.AUTO_MEMBERS, serializable=True)).kvs:
        return
    view = await client.cluster_view()
    if not any(member.id == view.leader_id and member.name == name for member in view.members):
        return
    now, revision = await read_membership(client)
    if next_change(now, now.machines, time.time_ns()) is None:
        return  # The usual case needs none of the large status records.
    if await client.lock(records.MAINTENANCE).holder() or (await client.get(records.SHUTDOWN)).kvs:
        return
    silent = {member.name for member in view.members if not member.active and member.name != name}
    ready = {
        it.name
        for it in await list_machines(client)
        if it.state == "ready" and it.name not in silent and (STORE in it.roles) == (it.name in now.voters)
    }
    if (change := next_change(now, ready, time.time_ns())) is None:
        return
    if now.machines[change.machine].seat is change.seat or await assign(client, change, revision):
        if not change.seat.is_member:
            await leave_store(client, change.machine)
        log.info("store role changed automatically", machine=change.machine, seat=change.seat.value)
