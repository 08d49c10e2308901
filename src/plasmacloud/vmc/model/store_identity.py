"""The store ID, which changes whenever the store has lost acknowledged writes.

Records of disks and sites carry the ID of the store in which they were confirmed, and are distrusted in any other.
A restore gives the store a new cluster ID. A store that is reverted to a snapshot keeps its cluster ID, so the first
agent or storage server that notices the rollback raises a *mark* in the store. The store ID combines both numbers.
"""

import time
from typing import Final, NamedTuple

from plasmacloud.client import Client, KeyValue, Mirror, Txn, mod_revision, put
from plasmacloud.control.permissions import unless_denied
from plasmacloud.vmc.model.records import PREFIX

ROLLBACK_MARK: Final = PREFIX + "rollback/mark"
"""The time in nanoseconds at which the last rollback was noticed."""


class StoreIdentity(NamedTuple):
    cluster_id: int
    mark: int

    @property
    def store_id(self) -> int:
        return self.cluster_id ^ self.mark


def mark_of(stored: KeyValue | None) -> int:
    return int(stored.value) if stored is not None and stored.value.isdigit() else 0


async def read_identity(client: Client) -> StoreIdentity:
    answer = await client.get(ROLLBACK_MARK)
    return StoreIdentity(answer.header.cluster_id, mark_of(answer.first))


async def read_store_id(client: Client) -> int:
    """Return the store ID. Read it after the records that it is to vouch for. Raises `ClientError`."""
    return (await read_identity(client)).store_id


async def mark_rollback(client: Client, *seen: StoreIdentity) -> int:
    """Give the store a later identity than those ``seen``, unless it has one, and return a revision that shows it."""
    answer = await client.get(ROLLBACK_MARK)
    before = max((each for each in seen if each.cluster_id == answer.header.cluster_id), default=None)
    if before is None or mark_of(answer.first) > before.mark:
        return answer.header.revision
    unchanged = mod_revision(ROLLBACK_MARK) == (answer.first.mod_revision if answer.first else 0)
    raised = put(ROLLBACK_MARK, str(max(time.time_ns(), before.mark + 1)))
    header = answer.header
    with unless_denied():  # A store user that was set up before release 0.6.0 may only read the mark.
        header = (await client.txn(Txn().when(unchanged).then(raised))).header
    return header.revision


class RollbackMarker:
    """Marks the rollbacks that one client notices."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._rollbacks = client.timeline.rollbacks
        self._seen: set[StoreIdentity] = set()  # After a restore, the operator may return to the former store.

    @property
    def is_pending(self) -> bool:
        """Whether the client has noticed a rollback that its mirror does not show as marked yet."""
        return self._rollbacks != self._client.timeline.rollbacks

    async def update(self, mirror: Mirror) -> None:
        """Follow a change of a mirror that includes `ROLLBACK_MARK`. Raises `ClientError`."""
        while self.is_pending:
            rollbacks = self._client.timeline.rollbacks
            if await mirror.reached(await mark_rollback(self._client, *self._seen), timeout=1.0):
                self._rollbacks = rollbacks
        self._seen.add(StoreIdentity(mirror.cluster_id, mark_of(mirror.current.get(ROLLBACK_MARK))))

    async def run(self) -> None:
        """Follow the store until cancelled. Raises `ClientError`, after which it may be called again."""
        async with self._client.mirror([ROLLBACK_MARK]) as mirror:
            while True:
                await self.update(mirror)
                await mirror.changed(mirror.revision)
