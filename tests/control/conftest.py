"""The tests of this folder run against both etcd and ChainFire."""

from support.store_fixtures import cluster, shared_cluster, store

__all__ = ["cluster", "shared_cluster", "store"]
