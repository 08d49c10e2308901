"""Fixtures for browser tests on the cluster of `plasma up --vms`. Each module that uses them starts its own cluster.

CI can afford one such module, `test_up_cluster.py`. Any other has the marker ``release("scenarios")``.
"""

import pytest


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    """An `UpCluster`. The module's ``UP_FLAGS`` are further flags of `plasma up`."""
    from up_cluster import up_cluster

    with up_cluster(tmp_path_factory.mktemp("up"), *getattr(request.module, "UP_FLAGS", ())) as running:
        yield running


@pytest.fixture(scope="module")
def _admin_profile(cluster):
    from console_browser import ADMIN

    with cluster.page(ADMIN) as page:
        yield page


@pytest.fixture
def admin_page(cluster, _admin_profile):
    """An empty page of the signed-in administrator. The test fails if any page has a script error."""
    from console_browser import ADMIN

    cluster.sign_in_again(_admin_profile, ADMIN)
    yield _admin_profile
    _admin_profile.goto("about:blank")  # An open page keeps the console rendering.
    errors, cluster.script_errors[:] = list(cluster.script_errors), []
    assert errors == []
