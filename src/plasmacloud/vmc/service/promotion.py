"""Promote an outdated replica of a disk whose up-to-date replicas are permanently lost, or one that has diverged.

This loses acknowledged writes, so no server ever does it on its own.
"""

import secrets
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from plasmacloud.client import Txn, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.disk_history import merged
from plasmacloud.vmc.model.invariant_alerts import refuse
from plasmacloud.vmc.model.invariants import Grounds, judge
from plasmacloud.vmc.model.records import COPIES, EXPORTS, OWNERS, VMS, Owner, VmSpec, decode_record
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.snapshots import next_rollback, rollback_number
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.service.vms.checks import check_pool_supports
from plasmacloud.vmc.storage.shared.disks.membership import in_epoch_above, in_new_term

if TYPE_CHECKING:
    from plasmacloud.client import Client

_SKIPPED_GENERATIONS: Final = 100_000
"""Far more than a VM can have used in the time that a restored store has lost."""


async def promote_replica(client: "Client", vm: str, server: str = "", *, dry_run: bool = False) -> str:
    """Make ``server``, or the only candidate, the primary of a VM's disk, and return its name. Raises `VmError`."""
    spec = (await client.get(VMS + vm)).first
    if spec is None:
        raise VmError(f"there is no VM {vm!r}", hint="see `plasma vm list`")
    key = COPIES + decode_record(spec.value, VmSpec).disk
    stored, exported = (await client.get(key)).first, (await client.get(EXPORTS + vm)).first
    if stored is None:
        raise VmError(f"the disk of {vm!r} has not been created")
    copies, live = decode_record(stored.value, Copies), (await read_replica_status(client)).servers
    await check_pool_supports(client, copies.pool, "promote")
    export = None if exported is None else decode_record(exported.value, Export)
    is_unusable, rollback_fails = (export.data_missing, export.rollback_fails) if export else (False, False)
    server, promoted = plan_promotion(copies, set(live), server, is_unusable=is_unusable, rollback_fails=rollback_fails)
    if copies.awaited and (owned := (await client.get(OWNERS + vm)).first):
        # An absent server may have replaced the guest, or have given it newer data, so the guest must restart.
        unseen = decode_record(owned.value, Owner).generation + _SKIPPED_GENERATIONS
        promoted = replace(promoted, seen_generation=max(copies.seen_generation, unseen))
    if violation := judge(vm, copies, promoted, Grounds(has_consent=True)):
        await refuse(client, violation)
    commit = Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, rewrite(stored, promoted)))
    if not (before := decode_record(spec.value, VmSpec)).rollback:  # A pending rollback has changed the ID already.
        # The guest must learn that it has gone back in time; see `generation_id`. Requests have numbers above 0.
        renewed = replace(before, last_rollback=f"0:{secrets.token_hex(8)}")
        commit = commit.when(mod_revision(VMS + vm) == spec.mod_revision).then(put(VMS + vm, rewrite(spec, renewed)))
    if not dry_run and not (await client.txn(commit)).succeeded:
        raise VmError(
            f"{vm!r} or its replicas have just changed, so nothing was changed", hint="check `plasma vm show`"
        )
    return server


def plan_promotion(
    copies: Copies, online: Collection[str], server: str, *, is_unusable: bool, rollback_fails: bool = False
) -> tuple[str, Copies]:
    """Return the chosen server and the new record. The flags are what the primary reports. Raises `VmError`."""
    current = [name for name in copies.complete if name in online and not (is_unusable and name == copies.server)]
    if copies.awaited and current and server in ("", *current):
        return current[0], replace(copies, awaited=())
    if rollback_fails and copies.restoring and server in current and not copies.diverged:
        # Cancel a rollback that cannot finish. A higher number makes its request obsolete, even in a restored store.
        cancelled = next_rollback(max(copies.restoring, copies.restored, key=rollback_number), "")
        return copies.server, replace(in_epoch_above(copies, copies.epoch), restored=cancelled, restoring="")
    if current and not copies.diverged:
        raise VmError(f"{current[0]} is online and has an up-to-date replica of {copies.vm!r}, so nothing was changed")
    others = [name for name in copies.holders if name not in copies.complete and name in online]
    candidates = [current[0], *(name for name in others if name in copies.diverged)] if current else others
    if is_unusable and server == copies.server and server in online:
        candidates.append(server)  # The operator accepts what is left on the primary.
    if not candidates:
        raise VmError(f"no online server has an older replica of {copies.vm!r}", hint="restore the VM from a backup")
    if server not in candidates and (server or len(candidates) > 1 or copies.diverged):
        raise VmError(
            "choose the server whose replica is promoted", hint=f"pass --server with {' or '.join(candidates)}"
        )
    server, history = server or candidates[0], copies.known_history
    for other in copies.diverged.values():  # A history that supersedes the other replicas lets them be overwritten.
        history = merged(history, other)
    diverged = {name: other for name, other in copies.diverged.items() if name == server}
    resolved = replace(copies, history=history, diverged=diverged, awaited=())
    if server in current:
        return server, in_epoch_above(resolved, copies.epoch)
    # Without a store ID, the server does not wait for the other replicas after a restore.
    return server, replace(in_new_term(resolved, server, ()), before="", forced=True, store_id=0)
