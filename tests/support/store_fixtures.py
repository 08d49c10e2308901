"""Fixtures that run a test against both etcd and ChainFire. A module's tests share the stores, but not their keys."""

import pytest

from support.store import ChainFire, Etcd

_for_each_kind = pytest.fixture(scope="module", params=[Etcd, ChainFire], ids=["etcd", "chainfire"])


@_for_each_kind
def store(request, tmp_path_factory):
    """One member."""
    with request.param(tmp_path_factory.mktemp("store")) as running:
        yield running


@_for_each_kind
def shared_cluster(request, tmp_path_factory):
    with request.param(tmp_path_factory.mktemp("cluster"), members=3) as running:
        yield running


@pytest.fixture
def cluster(shared_cluster):
    """Three serving members, which the test may freeze or kill."""
    shared_cluster.heal()
    return shared_cluster
