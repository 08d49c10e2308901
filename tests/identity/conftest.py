"""The in-memory IAM installation that these tests share."""

import pytest
from realm import Installation


@pytest.fixture
def installation() -> Installation:
    return Installation()
