"""These tests apply the crash harness of `support.crashes` to every writer."""

import pytest

from support.crashes import CrashHarness


@pytest.fixture
def crashes(tmp_path):
    return CrashHarness(tmp_path)
