"""These tests apply the crash harness of `support.crashes` to every writer."""

import pytest

from support.crashes import CrashHarness
from support.wait import DEADLINE_S


@pytest.fixture(autouse=True)
def _patient_handshakes(monkeypatch):
    """A stall of this process must not fail a connection between two of its threads."""
    monkeypatch.setattr("plasmacloud.vmc.storage.builtin.engine.link._HANDSHAKE_S", DEADLINE_S)


@pytest.fixture
def crashes(tmp_path):
    return CrashHarness(tmp_path)
