"""The witness: a store member, possibly far away, whose vote decides which of two servers or rooms continues.

Other machines send it no client requests, and take the leadership from it. Its distance therefore costs nothing while
both rooms work. It also means that a room that is cut off from the store's leader loses its leases, so that all VMs end
up on one side of a broken link, with their disks and with each other.

The witness keeps the leadership if it is the only member that reaches all the others. Both rooms have then been
writing to their own disks, and cutting one of them off would strand the only up-to-date replicas.
"""

from collections.abc import Collection
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError, ClusterView
from plasmacloud.cluster import records

CHECK_S: Final = 5.0
_CHECKS: Final = 4
"""The consecutive checks before a transfer. A new leader extends all leases, which would delay a failover."""
_ANSWER_S: Final = 1.0

log = get_logger("cluster")


async def read_witnesses(client: Client) -> set[str]:
    """Return the names of the witnesses, possibly slightly out of date. Raises `ClientError`."""
    stored = await client.get(records.MACHINES, prefix=True, serializable=True)
    machines = (records.decode(kv.value, records.MachineRecord) for kv in stored)
    return {machine.name for machine in machines if machine.witness}


class LeadershipReturn:
    """Moves the store's leadership from a witness to the member ``name`` on this machine."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self._name = name
        self._passed = 0

    async def check(self) -> None:
        """Call this every `CHECK_S`. Raises `ClientError`."""
        passed, self._passed = self._passed, 0
        witnesses = await read_witnesses(self._client)
        if not witnesses or self._name in witnesses:
            return
        view = await self._client.cluster_view()
        if not await self._should_lead(view, witnesses):
            return
        if passed + 1 < _CHECKS:
            self._passed = passed + 1
            return
        leader = next(member for member in view.members if member.id == view.leader_id)
        own = next(member for member in view.members if member.name == self._name)
        await self._client.move_leader(own.id, leader.client_urls[0])
        log.info("took over the store's leadership from the witness", witness=leader.name)

    async def _should_lead(self, view: ClusterView, witnesses: Collection[str]) -> bool:
        """Return whether a witness leads, and this machine reaches every voter that the witness reaches."""
        if not view.from_leader or not any(it.id == view.leader_id and it.name in witnesses for it in view.members):
            return False
        voters = [it for it in view.members if it.role == "voter" and it.active and it.client_urls]
        if self._name != min((voter.name for voter in voters if voter.name not in witnesses), default=""):
            return False
        try:
            for voter in voters:
                await self._client.status(voter.client_urls[0], timeout=_ANSWER_S)
        except ClientError:
            return False
        return True
