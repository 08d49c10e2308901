"""The stores that the VM and Patroni suites can run on."""

from typing import Final

from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.etcd.target import Etcd

STORES: Final[dict[str, Target]] = {store.name: store for store in (ChainFire(), Etcd())}
