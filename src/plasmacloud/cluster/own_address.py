"""Records a machine's changed address in the store: in its own record, and for its store member."""

from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.base.address import parse_address
from plasmacloud.base.moved_hosts import moved
from plasmacloud.client import Client, Txn, put
from plasmacloud.client.ops import mod_revision
from plasmacloud.cluster import records
from plasmacloud.control.record_rewrite import rewrite

_RECHECK_S: Final = 300.0


async def record_address(client: Client, name: str, address: str) -> bool:
    """Set the address in a machine's record. Return False if the record changed meanwhile. Raises `ClientError`."""
    key = records.MACHINES + name
    if (stored := (await client.get(key)).first) is None:
        return True  # The machine was configured manually.
    record = msgspec.structs.replace(records.decode(stored.value, records.MachineRecord), address=address)
    txn = Txn().when(mod_revision(key) == stored.mod_revision).then(put(key, rewrite(stored, record)))
    return (await client.txn(txn)).succeeded


async def record_move(client: Client, name: str, address: str, moves: Mapping[str, str]) -> None:
    """Replace the machine's former addresses with ``address`` whenever its record changes. Raises `ClientError`."""
    own, key = {old: new for old, new in moves.items() if new == address}, records.MACHINES + name
    async with client.mirror([records.MACHINES]) as machines:
        while True:
            revision, stored = machines.revision, machines.view.get(key)
            for member in (await client.member_list()).members:
                if member.name == name and any(parse_address(url).host in own for url in member.peer_urls):
                    parts = (url.partition("://") for url in member.peer_urls)
                    await client.member_update(member.id, [f"{scheme}://{moved(at, own)}" for scheme, _, at in parts])
            if stored is not None and records.decode(stored.value, records.MachineRecord).address in own:
                await record_address(client, name, address)
            await machines.changed(revision, _RECHECK_S)
