"""The real Ceph that the tests of a module share. It starts in less than a second of CPU time."""

import pytest

from plasmacloud.sandbox.ceph import LocalCeph, ceph_problem


@pytest.fixture(scope="module")
def ceph(tmp_path_factory):
    if (problem := ceph_problem()) is not None:
        pytest.skip(problem)
    cluster = LocalCeph(tmp_path_factory.mktemp("ceph"), quick_commits=True)
    cluster.start()
    yield cluster
    cluster.close()
