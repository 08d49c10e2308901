"""A requested leadership transfer, without a crash. It is proven when every node reports the new leader."""

from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.rig import Leadership, Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.faults.base import Fault

_DEADLINE_S = 5.0


class MoveLeader(Fault[Rig]):
    """Asks the leader to transfer leadership to node ``to``."""

    name = "move-leader"

    def __init__(self, leadership: Leadership, to: str) -> None:
        assert to != leadership.node
        self.leadership = leadership
        self.to = to

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"moving leadership from {self.leadership.node} to {self.to}")
        rig.watcher.fast(True)
        sample = rig.watcher.latest.get(self.to)
        address = rig.cluster[self.leadership.node].spec.client
        api = NodeApi(address.host, address.port)
        at_ns = rig.record_fault(self.name, self.leadership.node)
        evidence = f"{self.to} did not respond before the leadership transfer"
        landed = False
        try:
            if sample is not None:
                await api.move_leader(sample.member, timeout=_DEADLINE_S)
                await rig.watcher.until(
                    lambda: self._moved(rig, sample.member), timeout=_DEADLINE_S, what=f"{self.to} is the leader"
                )
                landed = True
                evidence = f"all nodes report {self.to} as leader, in a term above {self.leadership.term}"
        except (AttemptFailed, WaitTimeout) as error:
            evidence = str(error)
        finally:
            await api.close()
        rig.record_proof(self.name, landed, evidence)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        """Do nothing: any node may remain the leader."""

    def _moved(self, rig: Rig, member: int) -> bool:
        leadership = rig.agreed_leader()
        return leadership is not None and leadership.member == member and leadership.term > self.leadership.term
