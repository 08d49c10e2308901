"""The stores that other targets run on, and how to find their leader."""

from typing import Final

from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.etcd.target import Etcd
from plasmacloud.rpc.proto.rpc_pb2 import StatusResponse

STORES: Final[dict[str, Target]] = {store.name: store for store in (ChainFire(), Etcd())}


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
