"""Promote an outdated replica of a disk whose up-to-date replicas are permanently lost.

This loses acknowledged writes, so no server ever does it on its own.
"""

from typing import TYPE_CHECKING

import msgspec

from plasmacloud.client import Txn, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.vmc.model.records import (
    COPIES,
    EXPORTS,
    VMS,
    Copies,
    Export,
    VmSpec,
    decode_record,
    encode_record,
)
from plasmacloud.vmc.model.replica_status import read_replica_status
from plasmacloud.vmc.model.storage_records import PROTOCOL
from plasmacloud.vmc.service.vms import VmError
from plasmacloud.vmc.storage.replication.membership import in_new_term

if TYPE_CHECKING:
    from plasmacloud.client import Client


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
    is_unusable = exported is not None and decode_record(exported.value, Export).data_missing
    for name in copies.complete:
        if name in live and not (is_unusable and name == copies.server):
            raise VmError(f"{name} is online and has an up-to-date replica of {vm!r}, so nothing was changed")
    candidates = [
        name
        for name in copies.holders
        if name not in copies.complete and name in live and live[name].protocol >= PROTOCOL
    ]
    if is_unusable and server == copies.server and server in live:
        candidates.append(server)  # The operator accepts what is left on the primary.
    if not candidates:
        raise VmError(f"no online server has an older replica of {vm!r}", hint="restore the VM from a backup")
    if server not in candidates and (server or len(candidates) > 1):
        raise VmError(
            "choose the server whose replica is promoted", hint=f"pass --server with {' or '.join(candidates)}"
        )
    server = server or candidates[0]
    promoted = msgspec.structs.replace(in_new_term(copies, server, ()), before="", forced=True)
    commit = Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, encode_record(promoted)))
    if not dry_run and not (await client.txn(commit)).succeeded:
        raise VmError(
            f"the replicas of {vm!r} have just changed, so nothing was changed", hint="check `plasma vm show`"
        )
    return server
