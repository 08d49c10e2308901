"""Clusters of three members for leases, watches and all that rests on them, and faults in them."""

from collections.abc import Iterator

import pytest
from etcd_process import ChainFire, Etcd, MemberFaults, Store

STORES_WITH_LEASES = {"etcd": Etcd, "chainfire": ChainFire}
MEMBERS = 3


@pytest.fixture(scope="module", params=list(STORES_WITH_LEASES.values()), ids=list(STORES_WITH_LEASES))
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """Three members. Tests that break one do it by `member_faults`."""
    server: Store = request.param(tmp_path_factory.mktemp("cluster"), MEMBERS)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.fixture
def member_faults(cluster: Store) -> Iterator[MemberFaults]:
    """Break members of the cluster; afterwards all of them serve again."""
    faults = MemberFaults(cluster)
    try:
        yield faults
    finally:
        faults.mend()
