"""The stores of the client's tests serve here, too."""

import pytest
from three_machines import empty_cloud, found


@pytest.fixture
def cloud(tmp_path):
    """Three machines with a protected VM, t1."""
    with empty_cloud(tmp_path) as made:
        found(made)
        yield made
