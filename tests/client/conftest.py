"""The stores that the tests of this folder share: each test runs with both, and uses keys of its own."""

from collections.abc import Iterator

import pytest
from cluster_fixtures import cluster, member_faults
from etcd_process import ChainFire, Etcd, Store

__all__ = ["cluster", "member_faults", "store"]


@pytest.fixture(scope="module", params=[Etcd, ChainFire], ids=["etcd", "chainfire"])
def store(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    server: Store = request.param(tmp_path_factory.mktemp("store"))
    try:
        server.start()
        yield server
    finally:
        server.stop()
