"""The stores that other targets run on, and how to find their leader."""

from typing import Final

from plasmacloud.base.waiting import wait_until
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.etcd.target import Etcd
from plasmacloud.rpc.proto.rpc_pb2 import StatusResponse

STORES: Final[dict[str, Target]] = {store.name: store for store in (ChainFire(), Etcd())}
_POLL_S: Final = 0.05


async def find_leader(store: Cluster) -> tuple[str, StatusResponse] | None:
    """Ask each running member once, and return the name and status of the first that says that it leads."""
    for name in store.running():
        address = store[name].spec.client
        api = NodeApi(address.host, address.port)
        try:
            status = await api.status(timeout=1.0)
        except AttemptFailed:
            continue
        finally:
            await api.close()
        if status.leader and status.leader == status.header.member_id:
            return name, status
    return None


async def wait_for_leader(store: Cluster, timeout_s: float) -> tuple[str, StatusResponse]:
    """Wait until `find_leader` has a result. Raises `WaitTimeout`."""
    if found := await wait_until(lambda: find_leader(store), timeout_s, _POLL_S):
        return found
    raise WaitTimeout(f"the store did not elect a leader within {timeout_s:g} s")
