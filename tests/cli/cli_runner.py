"""What the tests of the command line share: how to run it, and where the real servers are found."""

from collections.abc import Callable

from click.testing import Result
from etcd_process import ChainFire, Etcd, Store

from reference_etcd import etcd_binary

Plasma = Callable[..., Result]

__all__ = ["ChainFire", "Etcd", "Plasma", "Store", "etcd_binary"]
