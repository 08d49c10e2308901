"""The stores of the client's tests serve here, too."""

import sys
from pathlib import Path

import pytest
from three_machines import empty_cloud, found

sys.path.insert(0, str(Path(__file__).parent.parent / "client"))


@pytest.fixture
def cloud(tmp_path):
    """Three machines with a protected VM, t1."""
    with empty_cloud(tmp_path) as made:
        found(made)
        yield made
