"""The command line in this process, and real stores to point it at."""

import pytest

from support.cli import Cli
from support.store import Store
from support.store_fixtures import cluster, shared_cluster, store
from support.wait import DEADLINE_S

__all__ = ["cluster", "shared_cluster", "store"]


@pytest.fixture
def plasma(monkeypatch: pytest.MonkeyPatch) -> Cli:
    """Run commands without a store."""
    for name in ("PLASMA_ENDPOINTS", "PLASMA_CONFIG", "PLASMA_OUTPUT", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    return Cli()


@pytest.fixture
def kv(plasma: Cli, store: Store, monkeypatch: pytest.MonkeyPatch) -> Cli:
    """Run commands against the store."""
    monkeypatch.setenv("PLASMA_ENDPOINTS", store.address)
    monkeypatch.setenv("PLASMA_TIMEOUT", f"{DEADLINE_S:.0f}s")
    return plasma
