"""The installation that the tests of this folder ask."""

import pytest
from realm import Installation


@pytest.fixture
def here() -> Installation:
    return Installation()
